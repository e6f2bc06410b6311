//! The cache of scripts that clients have sent, for `EVALSHA`.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;

use super::call::{ScriptCall, no_script};
use super::source::{Script, ScriptDigest, digest_of};
use crate::api::error::ApiError;
use crate::api::resp::args::Refusal;
use crate::types::Org;

/// What a script costs beside its text and code, roughly.
const ENTRY_OVERHEAD_BYTES: usize = 256;

/// Scripts are cached per org, so that a tenant can neither see nor flush another tenant's scripts.
type ScriptCacheKey = (Org, ScriptDigest);

#[derive(Debug, Clone)]
struct ScriptWeigher;

impl Weighter<ScriptCacheKey, Arc<Script>> for ScriptWeigher {
    fn weight(&self, _: &ScriptCacheKey, script: &Arc<Script>) -> u64 {
        (script.text.len() + script.code_bytes_max() + ENTRY_OVERHEAD_BYTES) as u64
    }
}

/// The scripts of a node.
#[derive(Debug)]
pub(in super::super) struct Scripts {
    /// One cache under a lock. The concurrent variant is split into four parts for each core, and rejects a script larger than one part.
    known: Mutex<Cache<ScriptCacheKey, Arc<Script>, ScriptWeigher>>,
    /// The longest script that is kept: 1 MiB below the cache's size, because the cache rejects an entry that would nearly fill it.
    script_bytes_max: usize,
}

impl Scripts {
    /// Keeps up to `bytes_max` of scripts and their compiled code. The least recently used go first.
    pub(in super::super) fn new(bytes_max: usize) -> Self {
        let known = Mutex::new(Cache::with_weighter(bytes_max as u64, ScriptWeigher));
        Self { known, script_bytes_max: bytes_max.saturating_sub(1024 * 1024) }
    }

    /// Caches a script, and returns its digest. Unlike `get_or_insert`, it refuses a script that is too long to cache.
    pub(in super::super) fn load(&self, org: &Org, text: Bytes) -> Result<String, Refusal> {
        let max = self.script_bytes_max;
        if text.len() > max {
            let why = format!(
                "a script that is kept has at most {max} bytes, which [node] memory_max lowers below 1 GiB: send this one with EVAL"
            );
            return Err(ApiError::TooLarge(why).into());
        }
        Ok(String::from_utf8_lossy(&self.get_or_insert(org, text).digest).into_owned())
    }

    /// The script for a text. A cached script already has its compiled code. A script that is too long is not cached.
    fn get_or_insert(&self, org: &Org, text: Bytes) -> Arc<Script> {
        let name = (org.clone(), digest_of(&text));
        if let Some(known) = self.known.lock().get(&name) {
            return Arc::clone(known);
        }
        let script = Arc::new(Script::with_digest(name.1, text));
        if script.text.len() <= self.script_bytes_max {
            self.known.lock().insert(name, Arc::clone(&script));
        }
        script
    }

    /// The cached script with this SHA-1 digest, which is in hexadecimal of either case.
    fn script(&self, org: &Org, digest: &[u8]) -> Option<Arc<Script>> {
        let mut digest = ScriptDigest::try_from(digest).ok()?;
        digest.make_ascii_lowercase();
        self.known.lock().get(&(org.clone(), digest)).cloned()
    }

    /// The text of the cached script with this digest.
    pub(in super::super) fn find(&self, org: &Org, digest: &[u8]) -> Option<Bytes> {
        self.script(org, digest).map(|script| script.text.clone())
    }

    /// Removes all scripts of an org.
    pub(in super::super) fn flush(&self, org: &Org) {
        self.known.lock().retain(|(of, _), _| of != org);
    }

    /// Finds the script of a call. If the call carries the script's text, caches it.
    pub(in super::super) fn resolve(&self, org: &Org, call: ScriptCall) -> Result<ScriptCall, Refusal> {
        let script = if call.is_digest {
            self.script(org, &call.script).ok_or_else(no_script)?
        } else {
            self.get_or_insert(org, call.script)
        };
        Ok(ScriptCall { script: script.text.clone(), is_digest: false, cached_script: Some(script), ..call })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES_MAX: usize = 4 * 1024 * 1024;
    const SCRIPT_BYTES_MAX: usize = 3 * 1024 * 1024;

    #[test]
    fn each_org_has_scripts_of_its_own() {
        let (scripts, a, b) = (Scripts::new(BYTES_MAX), Org::parse("a").unwrap(), Org::parse("b").unwrap());
        let digest = scripts.load(&a, Bytes::from_static(b"return 1")).unwrap();
        assert_eq!(digest, "e0e1f9fabfc9d4800c877a703b823ac0578ff8db", "as Redis calls it");
        assert!(scripts.find(&a, digest.to_uppercase().as_bytes()).is_some());
        assert!(scripts.find(&b, digest.as_bytes()).is_none());
        scripts.load(&b, Bytes::from_static(b"return 1")).unwrap();
        scripts.flush(&a);
        assert!(scripts.find(&a, digest.as_bytes()).is_none() && scripts.find(&b, digest.as_bytes()).is_some());
    }

    #[test]
    #[ignore = "long"]
    fn old_scripts_are_evicted_and_the_largest_allowed_one_is_cached() {
        let (scripts, a) = (Scripts::new(BYTES_MAX), Org::parse("a").unwrap());
        for n in 0..40_u8 {
            scripts.load(&a, Bytes::from(vec![n; 256 * 1024])).unwrap();
        }
        assert!(scripts.known.lock().weight() <= BYTES_MAX as u64);
        // A cache that is split by cores would refuse a large script, although the client gets its digest.
        let digest = scripts.load(&a, Bytes::from(vec![0; SCRIPT_BYTES_MAX])).unwrap();
        assert!(scripts.find(&a, digest.as_bytes()).is_some());
        assert!(scripts.load(&a, Bytes::from(vec![0; SCRIPT_BYTES_MAX + 1])).is_err());
    }
}
