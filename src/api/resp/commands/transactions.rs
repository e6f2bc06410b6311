//! The table rows of `MULTI` and related commands.
//!
//! These commands change the meaning of the commands after them. So `resp/admission.rs` sees each first, and opens, runs or drops the queue
//! of the transaction. The parsers here do only what is left after that.
//!
//! An `Immediate` request is answered on the spot. An `Exclusive` one runs after all earlier commands of its connection.

use super::spec::{ALL_KEYS, NO_KEY, O_1, O_KEYS, Spec};
use crate::api::resp::args::Refusal;
use crate::api::resp::request::{Exclusive, Immediate, Request};

/// Each row reads `Spec::new(name, arity, flag, key positions, parser).about(group, first Redis version, complexity, summary)`. The arity
/// counts the command's name, and a negative one is a minimum. A parser takes the arguments `a` and the size limits `l`.
#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("multi", 1, "fast", NO_KEY, |_, _| Ok(Request::ok()))
        .about("transactions", "1.2.0", O_1, "Begins a transaction: what follows waits for EXEC"),
    EXEC,
    // The queue is dropped already. What is left is the same as `UNWATCH`.
    Spec::new("discard", 1, "fast", NO_KEY, |_, _| Ok(Request::Immediate(Immediate::Unwatch)))
        .about("transactions", "2.0.0", O_1, "Forgets a transaction, and about keys that are watched"),
    Spec::new("watch", -2, "fast", ALL_KEYS, |a, l| Ok(Request::Exclusive(Exclusive::Watch(l.keys(a.from(1))?))))
        .about("transactions", "2.2.0", O_KEYS, "Has the next transaction carried out only if these keys do not change")
        .in_scripts(false),
    Spec::new("unwatch", 1, "fast", NO_KEY, |_, _| Ok(Request::Immediate(Immediate::Unwatch)))
        .about("transactions", "2.2.0", O_1, "Forgets about keys that are watched"),
];

/// Its parser is reached only if no transaction is open, and so always fails.
pub(in crate::api::resp) const EXEC: Spec =
    Spec::new("exec", 1, "", NO_KEY, |_, _| Err(Refusal::new("ERR EXEC without MULTI"))).about(
        "transactions",
        "1.2.0",
        "Depends on the commands",
        "Carries a transaction out, unless a watched key has changed",
    );
