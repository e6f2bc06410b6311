//! Having all rows that others have: those missed while a peer was away, whole copies of shards, and what a majority knows.
//!
//! `rows` compares with one peer and fetches; `level` does so with a majority, and `used_shards` for shards that are used here, `lost`
//! for those whose file failed, `torn` for those that hold a part of a transaction.
//! `roots` finds out whether two nodes that hold different shards differ in what both hold. `../serve.rs` answers all of them.

pub(super) mod level;
pub(super) mod lost;
pub(super) mod roots;
pub(super) mod rows;
pub(super) mod torn;
pub(super) mod used_shards;
