//! Scripts that were sent before, for `EVALSHA`.

use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;

use super::call::{ScriptCall, no_script};
use crate::api::error::ApiError;
use crate::api::resp::args::Refusal;
use crate::types::Org;

/// How many bytes of scripts are kept. Those that were not used lately go first.
const CACHE_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// What a script costs beside its text, roughly.
const ENTRY_OVERHEAD_BYTES: usize = 256;
/// The longest script that is kept. The cache takes nothing that would nearly fill it.
const SCRIPT_BYTES_MAX: usize = 15 * 1024 * 1024;

/// The SHA-1 of a text, as hexadecimal digits: what a script is called.
pub(super) fn sha1hex(text: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, text);
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Each org has scripts of its own, so that no tenant learns of another's, or has it forget them.
type Name = (Org, String);

#[derive(Debug, Clone)]
struct Weigh;

impl Weighter<Name, Bytes> for Weigh {
    fn weight(&self, _: &Name, text: &Bytes) -> u64 {
        (text.len() + ENTRY_OVERHEAD_BYTES) as u64
    }
}

/// The scripts of a node.
#[derive(Debug)]
pub(in super::super) struct Scripts {
    /// In one part. The cache for many threads has four for each core, and takes no script that is larger than one of them.
    known: Mutex<Cache<Name, Bytes, Weigh>>,
}

impl Default for Scripts {
    fn default() -> Self {
        Self { known: Mutex::new(Cache::with_weighter(CACHE_BYTES_MAX, Weigh)) }
    }
}

impl Scripts {
    /// Keeps a script, and says what it is called.
    pub(in super::super) fn keep(&self, org: &Org, text: Bytes) -> Result<String, Refusal> {
        if text.len() > SCRIPT_BYTES_MAX {
            let why = format!("a script that is kept has at most {SCRIPT_BYTES_MAX} bytes: send this one with EVAL");
            return Err(ApiError::TooLarge(why).into());
        }
        let digest = sha1hex(&text);
        self.known.lock().insert((org.clone(), digest.clone()), text);
        Ok(digest)
    }

    pub(in super::super) fn find(&self, org: &Org, digest: &[u8]) -> Option<Bytes> {
        let digest = std::str::from_utf8(digest).ok()?.to_ascii_lowercase();
        self.known.lock().get(&(org.clone(), digest)).cloned()
    }

    /// Forgets all scripts of an org.
    pub(in super::super) fn forget(&self, org: &Org) {
        self.known.lock().retain(|(of, _), _| of != org);
    }

    /// Finds the script of a call, and keeps one that is sent along.
    pub(in super::super) fn resolve(&self, org: &Org, call: ScriptCall) -> Result<ScriptCall, Refusal> {
        if call.is_digest {
            let script = self.find(org, &call.script).ok_or_else(no_script)?;
            return Ok(ScriptCall { script, is_digest: false, ..call });
        }
        // One that is too long for that runs all the same.
        let _ = self.keep(org, call.script.clone());
        Ok(call)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_org_has_scripts_of_its_own() {
        let (scripts, a, b) = (Scripts::default(), Org::parse("a").unwrap(), Org::parse("b").unwrap());
        let digest = scripts.keep(&a, Bytes::from_static(b"return 1")).unwrap();
        assert_eq!(digest, "e0e1f9fabfc9d4800c877a703b823ac0578ff8db", "as Redis calls it");
        assert!(scripts.find(&a, digest.to_uppercase().as_bytes()).is_some());
        assert!(scripts.find(&b, digest.as_bytes()).is_none());
        scripts.keep(&b, Bytes::from_static(b"return 1")).unwrap();
        scripts.forget(&a);
        assert!(scripts.find(&a, digest.as_bytes()).is_none() && scripts.find(&b, digest.as_bytes()).is_some());
    }

    #[test]
    #[ignore = "long"]
    fn the_oldest_go_and_the_largest_is_kept() {
        let (scripts, a) = (Scripts::default(), Org::parse("a").unwrap());
        for n in 0..40_u8 {
            scripts.keep(&a, Bytes::from(vec![n; 1024 * 1024])).unwrap();
        }
        assert!(scripts.known.lock().weight() <= CACHE_BYTES_MAX);
        // With 64 cores, a script of 70 KiB was given its digest and not kept.
        let digest = scripts.keep(&a, Bytes::from(vec![0; SCRIPT_BYTES_MAX])).unwrap();
        assert!(scripts.find(&a, digest.as_bytes()).is_some());
        assert!(scripts.keep(&a, Bytes::from(vec![0; SCRIPT_BYTES_MAX + 1])).is_err());
    }
}
