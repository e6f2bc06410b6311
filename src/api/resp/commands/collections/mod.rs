//! Commands on hashes, lists, sets, sorted sets and streams. Pure.
//!
//! `typed.rs` opens a key's collection, saves it, and pays for both. The families know a collection by its methods alone.

pub(super) mod algebra;
mod arguments;
pub(super) mod geo;
pub(super) mod geo_search;
pub(super) mod hashes;
mod listing;
pub(super) mod lists;
pub(super) mod picks;
pub(super) mod pops;
pub(super) mod ranges;
pub(super) mod scans;
pub(super) mod sets;
pub(super) mod sort;
pub(super) mod sorted_sets;
mod sphere;
pub(super) mod streams;
mod typed;

pub(super) use typed::HELD_ELEMENT_BYTES;
