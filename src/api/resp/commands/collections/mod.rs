//! Commands on hashes, lists, sets, sorted sets and streams. Pure.
//!
//! `typed.rs` opens and saves a key's collection, and charges both to the command's budget of steps (it *pays* for them). The command
//! families use a collection only through its methods.

pub(super) mod algebra;
mod arguments;
pub(super) mod field_expiry;
mod field_options;
pub(super) mod geo;
pub(super) mod geo_search;
mod geohash;
pub(super) mod hashes;
mod listing;
pub(super) mod lists;
pub(super) mod pops;
pub(super) mod random_members;
pub(super) mod ranges;
pub(super) mod scans;
pub(super) mod sets;
pub(super) mod sort;
pub(super) mod sorted_sets;
pub(super) mod streams;
mod typed;

pub(super) use arguments::timeout_of_millis;
pub(super) use typed::ELEMENT_MEMORY_BYTES;
