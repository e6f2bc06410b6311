//! Commands on streams. Pure.
//!
//! Redis finds some faults in their arguments before it looks at the key and some after. The order is kept.

pub(in crate::api::resp::commands) mod claims;
mod common;
pub(in crate::api::resp::commands) mod entries;
pub(in crate::api::resp::commands) mod groups;
pub(in crate::api::resp::commands) mod info;
pub(in crate::api::resp::commands) mod reads;
