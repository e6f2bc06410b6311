//! A Lua script before it runs: its digest, its *shebang* (an optional first line `#!lua flags=…`) and its compiled code. Also the errors
//! for a script that cannot be compiled or run.

use std::sync::OnceLock;

use bytes::Bytes;
use mlua::{Function, Lua, LuaOptions, StdLib};

use super::compile;
use super::meter::{SCRIPT_NAME, exceeded};
use crate::api::admission::budget::{Budget, Stop};
use crate::api::error::{ApiError, Written};
use crate::api::resp::args::Refusal;
use crate::memory::MemoryBounds;

/// The most memory that a script may use on any node, in bytes. The check of a script's syntax always gets this much. A run gets less if
/// the node has a small memory limit.
pub(super) const MEMORY_BYTES_MAX: usize = MemoryBounds::UNLIMITED.script;

/// The flags that a script may declare. All but the first have no effect: they ask for what holds anyway, or for what cannot occur.
const FLAGS: [&str; 5] = ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

/// The most compiled code that is kept with a script, in bytes.
const CODE_BYTES_MAX: usize = 256 * 1024;

/// The SHA-1 of a script's text, as lower-case hexadecimal digits. It identifies the script.
pub(super) type ScriptDigest = [u8; 40];

pub(super) fn digest_of(text: &[u8]) -> ScriptDigest {
    let hash = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, text);
    let nibbles = hash.as_ref().iter().flat_map(|byte| [byte >> 4, byte & 15]);
    let mut digest = [0; 40];
    for (digit, half) in digest.iter_mut().zip(nibbles) {
        *digit = if half < 10 { b'0' + half } else { b'a' + half - 10 };
    }
    digest
}

/// A script, and everything that is computed once for all its runs.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Script {
    pub(super) digest: ScriptDigest,
    /// The same digits as `digest`, in a form that is cheap to clone.
    pub(super) digest_text: Bytes,
    pub(super) text: Bytes,
    /// The parsed shebang. If it is malformed, the error reply for the client.
    pub(super) shebang: Result<Shebang, String>,
    /// Whether its text looks as if it calls commands.
    pub(super) may_call: bool,
    /// The bytecode, once this process has compiled it. The Lua states of all threads load it.
    code: OnceLock<Box<[u8]>>,
}

/// What `#!lua flags=…` in the first line says.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Shebang {
    /// The length of that line. It excludes the line break, so that Lua still counts the line.
    bytes: usize,
    pub(super) only_reads: bool,
}

impl Script {
    pub(super) fn new(text: Bytes) -> Self {
        Self::with_digest(digest_of(&text), text)
    }

    /// A script whose digest is already known.
    pub(super) fn with_digest(digest: ScriptDigest, text: Bytes) -> Self {
        Self {
            digest,
            digest_text: Bytes::copy_from_slice(&digest),
            shebang: shebang(&text).map_err(|refusal| refusal.line.to_string()),
            may_call: memchr::memmem::find(&text, b"call").is_some(),
            text,
            code: OnceLock::new(),
        }
    }

    /// The text that Lua compiles: the script without its shebang.
    pub(super) fn body(&self) -> &[u8] {
        self.text.get(self.shebang.as_ref().map_or(0, |shebang| shebang.bytes)..).unwrap_or_default()
    }

    /// The space reserved for the compiled code. Typical code is about as long as its source text, so this leaves a margin.
    pub(super) fn code_bytes_max(&self) -> usize {
        (4 * self.text.len() + 512).min(CODE_BYTES_MAX)
    }

    pub(super) fn bytecode(&self) -> Option<&[u8]> {
        self.code.get().map(|code| &**code)
    }

    /// Stores the code that its [body](Self::body) was compiled to, if that fits into the reserved space.
    pub(super) fn cache_bytecode(&self, compiled: &Function) {
        let code = (self.text.len() <= 4 * CODE_BYTES_MAX).then(|| compiled.dump(false));
        if let Some(code) = code.filter(|code| code.len() <= self.code_bytes_max()) {
            self.code.get_or_init(|| code.into());
        }
    }
}

pub(super) fn out_of_memory(bytes_max: usize) -> Stop {
    exceeded(&format!("{bytes_max} bytes of memory"))
}

/// The error for a failure of the Lua runtime itself: it is out of memory, or else the error is internal.
pub(super) fn runtime_error(why: &mlua::Error) -> Stop {
    match why {
        mlua::Error::MemoryError(_) => out_of_memory(MEMORY_BYTES_MAX),
        why => {
            ApiError::Internal { detail: format!("the script could not be run: {why}"), written: Written::No }.into()
        }
    }
}

pub(super) fn compile_error(why: &str) -> Refusal {
    Refusal::new(format!("ERR Error compiling script (new function): {why}"))
}

/// Parses the shebang. A script without one gets the default.
fn shebang(text: &[u8]) -> Result<Shebang, Refusal> {
    let Some(rest) = text.strip_prefix(b"#!") else { return Ok(Shebang::default()) };
    let end = rest.iter().position(|byte| *byte == b'\n').ok_or_else(|| Refusal::new("ERR Invalid script shebang"))?;
    let line = String::from_utf8_lossy(rest.split_at(end).0);
    let mut words = line.split_whitespace();
    let engine = words.next().unwrap_or_default();
    if engine != "lua" {
        return Err(Refusal::new(format!("ERR Unexpected engine in script shebang: #!{engine}")));
    }
    let mut only_reads = false;
    for word in words {
        let Some(flags) = word.strip_prefix("flags=") else {
            return Err(Refusal::new(format!("ERR Unknown lua shebang option: {word}")));
        };
        if let Some(unknown) = flags.split(',').find(|flag| !flags.is_empty() && !FLAGS.contains(flag)) {
            return Err(Refusal::new(format!("ERR Unexpected flag in script shebang: {unknown}")));
        }
        only_reads |= flags.split(',').any(|flag| flag == "no-writes");
    }
    Ok(Shebang { bytes: 2 + end, only_reads })
}

/// Checks that a script compiles. The inner error says why it does not. The outer one means that the check itself failed,
/// or ran out of time.
pub(in super::super) fn check(text: &[u8], budget: &Budget) -> Result<Result<(), Refusal>, Stop> {
    let text = match shebang(text) {
        Ok(shebang) => text.split_at(shebang.bytes).1,
        Err(refusal) => return Ok(Err(refusal)),
    };
    let compiled = Lua::new_with(StdLib::NONE, LuaOptions::new()).and_then(|lua| {
        lua.set_memory_limit(MEMORY_BYTES_MAX)?;
        let compiled =
            compile::compile_source(&lua, text, SCRIPT_NAME, lua.create_table()?, &|| budget.allows_long_work())?;
        Ok(compiled.map(drop).map_err(|why| compile_error(&why)))
    });
    compiled.map_err(|why| if budget.allows_long_work() { runtime_error(&why) } else { Stop::BudgetExhausted })
}
