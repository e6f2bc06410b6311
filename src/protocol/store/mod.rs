//! What a mutation is, and what is known of a row. The files that hold rows are in the crate `outrigger`.

pub mod digest;
pub mod field_expiry;
mod frame;
pub mod old_rows;
mod op;
pub mod recent;
mod rejection;
mod rows;
mod seen;
pub mod transaction;
pub mod update;

pub use frame::{Frame, Subscriber};
pub use rejection::Rejection;
#[doc(hidden)]
pub use rows::ShardFigures;
pub use rows::{
    Item, PAGE_BYTES_MAX, PAGE_ITEMS_MAX, Page, PageQuery, ShardStats, Stored, StoredRow, Tombstones, flushed_up_to,
    is_flushed, should_fetch, was_collected_by_peer,
};
pub use seen::RowState;
