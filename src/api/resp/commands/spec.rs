//! A row of the table of commands: syntax, description and cost. Pure.
//!
//! A row reads `Spec::new(name, arity, flag, key positions, parser).about(group, first Redis version, complexity, summary)`. Costs are in
//! *steps*, the unit in which a connection's work is counted so that it yields to others in time.

use crate::api::admission::budget::{ITEM_STEPS, LARGE_ITEM_STEPS, SLICE_STEPS};
use crate::api::resp::args::{Args, Limits, Refusal};
use crate::api::resp::request::Request;

/// The argument indexes of the first and the last key (-1: the last argument), and the step between keys.
pub(super) type KeyPositions = (i64, i64, i64);

pub(super) const NO_KEY: KeyPositions = (0, 0, 0);
pub(super) const ONE_KEY: KeyPositions = (1, 1, 1);
/// The key after a subcommand.
pub(super) const SECOND_KEY: KeyPositions = (2, 2, 1);
pub(super) const TWO_KEYS: KeyPositions = (1, 2, 1);
pub(super) const ALL_KEYS: KeyPositions = (1, -1, 1);

/// Keys whose positions depend on other arguments.
#[derive(Clone, Copy)]
pub(super) enum MovableKeys {
    /// The number of keys is at this index, and the keys follow it, `step` arguments apart.
    Counted { index: usize, step: u8 },
    /// A key may follow `STORE` among the options, which begin at this index.
    Stored(usize),
    /// The keys are the first half of the arguments after `STREAMS`, which is at this index or later.
    Streams(usize),
}

// The complexities that `COMMAND DOCS` reports.
/// Redis calls commands of this complexity fast.
pub(super) const O_1: &str = "O(1)";
pub(super) const O_LOG: &str = "O(log N) where N is the number of elements";
pub(super) const O_REPLY_LENGTH: &str = "O(N) where N is the number of elements in the reply";
pub(super) const O_KEYS: &str = "O(N) where N is the number of keys";
pub(super) const O_LENGTH: &str = "O(N) where N is the length of the value";
pub(super) const O_NAMES: &str = "O(N) where N is the number of names";

/// The cost in steps of going through all connections, scripts or commands.
pub(super) const TABLE_SCAN_STEPS: usize = SLICE_STEPS / 2;

type Parse = fn(Args<'_>, Limits<'_>) -> Result<Request, Refusal>;

pub(in crate::api::resp) struct Spec {
    /// In lower case. A subcommand is named as `client|id`.
    pub(in crate::api::resp) name: &'static str,
    /// The number of arguments, including the name. A negative number means at least that many.
    pub(super) arity: i64,
    /// `write`, `readonly`, `pubsub`, `admin`, or `fast` for those that touch no key.
    pub(in crate::api::resp) flag: &'static str,
    pub(super) keys: KeyPositions,
    pub(super) movable: Option<MovableKeys>,
    pub(super) may_block: bool,
    /// Parses the arguments, whose number has already been checked.
    parse: Parse,
    /// Takes the place of `parse` outside transactions and scripts, where a command may take several writes.
    parse_alone: Option<Parse>,
    /// Whether it may create a key that it names.
    creates_keys: bool,
    pub(super) about: About,
    /// The [steps](crate::api::admission::budget) to parse a command of this many bytes, and also to answer it if it uses no key.
    pub(in crate::api::resp) steps: fn(usize) -> usize,
    /// Whether `redis.call` may use the command.
    pub(in crate::api::resp) is_for_scripts: bool,
}

/// What `COMMAND DOCS` reports.
pub(super) struct About {
    pub(super) group: &'static str,
    /// The Redis version that had it first.
    pub(super) since: &'static str,
    pub(super) complexity: &'static str,
    pub(super) summary: &'static str,
}

impl Spec {
    /// A command that costs a step for each byte, and that scripts may call if it names keys.
    pub(super) const fn new(
        name: &'static str,
        arity: i64,
        flag: &'static str,
        keys: KeyPositions,
        parse: Parse,
    ) -> Self {
        let about = About { group: "", since: "", complexity: "", summary: "" };
        Self {
            name,
            arity,
            flag,
            keys,
            movable: None,
            may_block: false,
            parse,
            parse_alone: None,
            creates_keys: matches!(flag.as_bytes(), b"write"),
            about,
            steps: |bytes| ITEM_STEPS + bytes,
            is_for_scripts: keys.0 > 0,
        }
    }

    pub(super) const fn about(
        self,
        group: &'static str,
        since: &'static str,
        complexity: &'static str,
        summary: &'static str,
    ) -> Self {
        Self { about: About { group, since, complexity, summary }, ..self }
    }

    /// Replaces the default cost. `steps` takes the command's size in bytes.
    pub(super) const fn costs(self, steps: fn(usize) -> usize) -> Self {
        Self { steps, ..self }
    }

    /// The argument at `index` gives the number of keys, which follow it.
    pub(super) const fn counts_keys(self, index: usize) -> Self {
        Self { movable: Some(MovableKeys::Counted { index, step: 1 }), is_for_scripts: true, ..self }
    }

    /// Like `counts_keys`, with a value after each key.
    pub(super) const fn counts_pairs(self, index: usize) -> Self {
        Self { movable: Some(MovableKeys::Counted { index, step: 2 }), is_for_scripts: true, ..self }
    }

    /// The options, which begin at this index, may include `STORE` with a key.
    pub(super) const fn may_store(self, options: usize) -> Self {
        Self { movable: Some(MovableKeys::Stored(options)), ..self }
    }

    /// The keys follow the word `STREAMS`, which is at this index or later.
    pub(super) const fn names_streams(self, from: usize) -> Self {
        Self { movable: Some(MovableKeys::Streams(from)), is_for_scripts: true, ..self }
    }

    pub(super) const fn when_alone(self, parse: Parse) -> Self {
        Self { parse_alone: Some(parse), ..self }
    }

    /// For a write that leaves an absent key absent.
    pub(super) const fn creates_no_key(self) -> Self {
        Self { creates_keys: false, ..self }
    }

    pub(in crate::api::resp) fn parse(&self, args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
        (self.parse)(args, Limits { creates_keys: self.creates_keys, ..limits })
    }

    pub(super) fn parse_alone(&self, args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
        self.parse_alone.unwrap_or(self.parse)(args, Limits { creates_keys: self.creates_keys, ..limits })
    }

    pub(super) const fn blocking(self) -> Self {
        Self { may_block: true, ..self }
    }

    pub(super) const fn in_scripts(self, is_for_scripts: bool) -> Self {
        Self { is_for_scripts, ..self }
    }

    /// If this row is a subcommand of `command`, its second word: `id` for `client|id`.
    pub(super) fn subcommand_of(&self, command: &str) -> Option<&'static str> {
        self.name.strip_prefix(command)?.strip_prefix('|')
    }
}

/// The cost of a command that looks up each name that it is given in a table of the node.
pub(super) fn look_up_steps(bytes: usize) -> usize {
    LARGE_ITEM_STEPS + 16 * bytes
}
