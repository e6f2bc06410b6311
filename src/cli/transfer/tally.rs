//! The counters of an import or export, and the reports of keys that could not be copied.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use outrigger::collections::rdb::file::UnsupportedPart;
use serde_json::json;

use crate::cli::escape::json_line;
use crate::cli::failure::print_error;
use crate::cli::output;

/// This many problems are remembered. Further ones may be listed and counted twice.
const REMEMBERED_MAX: usize = 1024 * 1024;
const SHOWN_KEY_BYTES_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Counter(Cell<u64>);

impl Counter {
    pub(super) fn add(&self, count: usize) {
        self.0.set(self.0.get() + count as u64);
    }

    pub(super) fn get(&self) -> u64 {
        self.0.get()
    }

    pub(super) fn reset(&self) {
        self.0.set(0);
    }
}

#[derive(Default)]
pub(super) struct TransferReport {
    is_json: bool,
    /// The keys that were copied, or with `--check` those that would be.
    pub(super) copied: Counter,
    pub(super) bytes: Counter,
    /// The chunks of large values that were written.
    pub(super) chunks: Counter,
    pub(super) deleted: Counter,
    /// Keys of a file that had already expired.
    pub(super) expired: Counter,
    /// Keys that `--check` has found on both sides.
    pub(super) existing: Counter,
    pub(super) compared: Counter,
    /// Keys that the last comparison has copied again.
    pub(super) repaired: Counter,
    /// Keys with a problem.
    pub(super) problems: Counter,
    /// Hashes of the keys that `problems` has counted.
    counted: RefCell<HashSet<u64>>,
    /// Hashes of the problems and warnings that were printed.
    shown: RefCell<HashSet<u64>>,
}

impl TransferReport {
    pub(super) fn new(is_json: bool) -> Self {
        Self { is_json, ..Self::default() }
    }

    /// Counts and prints a key that is missing or different on the target. Each key is counted once, and each of its reasons printed once.
    pub(super) fn problem(&self, database: u64, key: &[u8], why: &str) {
        self.problems.add(is_new(&self.counted, (database, key)).into());
        if !is_new(&self.shown, (database, key, why)) {
            return;
        }
        let line = if self.is_json {
            json_line(&json!({ "database": database, "key": String::from_utf8_lossy(key), "problem": why }))
        } else {
            format!("{}: {}", describe_key(database, key), crate::cli::escape::one_line(why))
        };
        // A closed pipe must not end the transfer with a status of success.
        let _ = output::print_line(&line);
    }

    pub(super) fn has_problem(&self, database: u64, key: &[u8]) -> bool {
        self.counted.borrow().contains(&hash_of((database, key)))
    }

    /// Prints a warning once. It does not make the transfer fail.
    pub(super) fn warn_once(&self, text: &str) {
        if is_new(&self.shown, text) {
            print_error(text);
        }
    }

    /// Judges an omission, which is something in a value that cannot be copied. Fails if the key must be left out, and warns if it is
    /// copied without that part.
    pub(super) fn check_unsupported_part(
        &self,
        database: u64,
        key: &[u8],
        omission: Option<&UnsupportedPart>,
    ) -> Result<(), String> {
        let lost = match omission {
            None => return Ok(()),
            Some(UnsupportedPart::ProducerIds) => "the ids by which it knows repeated messages (XADD IDMP)",
            Some(UnsupportedPart::KeyMetadata) => "what modules have attached to it",
            Some(omission) => return Err(reason(omission)),
        };
        self.warn_once(&format!("{} goes without {lost}", describe_key(database, key)));
        Ok(())
    }

    /// Resets the problems before all keys are compared, since that comparison reports the remaining ones again.
    pub(super) fn begin_comparison(&self) {
        self.counted.borrow_mut().clear();
        [&self.problems, &self.compared].into_iter().for_each(Counter::reset);
    }
}

/// Why a key with this omission is left out. Empty for the two that only cause a warning.
pub(super) fn reason(omission: &UnsupportedPart) -> String {
    match omission {
        UnsupportedPart::ExpiringFields => {
            "fields of this hash expire, which the target cannot do; upgrade it, or HPERSIST them".to_owned()
        }
        UnsupportedPart::Type(name) => format!("Outrigger does not have the type {name}"),
        UnsupportedPart::HugeElement(bytes) => {
            format!("it has an element of {bytes} bytes, more than any setting allows")
        }
        UnsupportedPart::UnownedPending => {
            "it has pending entries without a consumer (XNACK); XCLAIM or XACK them".to_owned()
        }
        UnsupportedPart::ManyPending(max) => {
            format!("a group has more than {max} pending entries; read it from a server")
        }
        UnsupportedPart::LongName(max) => format!("a group or consumer has a name of more than {max} bytes; remove it"),
        UnsupportedPart::ManyFields(max) => format!("an entry has more than {max} fields; XDEL it"),
        UnsupportedPart::ProducerIds | UnsupportedPart::KeyMetadata => String::new(),
    }
}

pub(super) fn describe_key(database: u64, key: &[u8]) -> String {
    let (shown, rest) = key.split_at(key.len().min(SHOWN_KEY_BYTES_MAX));
    format!("database {database}, key \"{}{}\"", shown.escape_ascii(), if rest.is_empty() { "" } else { "…" })
}

pub(super) fn hash_of(what: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    what.hash(&mut hasher);
    hasher.finish()
}

/// Whether `what` is not in `known` yet. Adds it, unless the set is full.
fn is_new(known: &RefCell<HashSet<u64>>, what: impl Hash) -> bool {
    let (mut known, hash) = (known.borrow_mut(), hash_of(what));
    if known.len() < REMEMBERED_MAX { known.insert(hash) } else { !known.contains(&hash) }
}
