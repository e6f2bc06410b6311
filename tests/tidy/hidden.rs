//! A public item is released even if the documentation hides it, and then has to be kept.

use super::sources;

/// Those of 0.3.0. Do not raise it.
const HIDDEN_ITEMS_MAX: usize = 310;

#[test]
fn no_more_public_items_are_hidden() {
    let hidden: usize = sources().iter().map(|source| source.code.matches("doc(hidden)").count()).sum();
    assert!(
        hidden <= HIDDEN_ITEMS_MAX,
        "{hidden} items are `#[doc(hidden)]`, more than {HIDDEN_ITEMS_MAX}: make the new ones `pub(crate)`, or document them"
    );
}

/// Those of 0.4.0. Do not raise it.
const REPLICATOR_METHODS_MAX: usize = 31;

#[test]
fn the_public_replicator_gains_no_method() {
    let sources = sources();
    let (_, rest) = sources.iter().find_map(|source| source.code.split_once("pub trait Replicator")).unwrap();
    let methods = rest.split_once("\n}").unwrap().0.matches(" fn ").count();
    assert!(methods <= REPLICATOR_METHODS_MAX, "`Replicator` has {methods} methods: put new ones into `DriverAccess`");
}
