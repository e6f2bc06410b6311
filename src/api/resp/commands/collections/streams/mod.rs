//! Commands on streams. Pure.
//!
//! Redis reports some errors in their arguments before it reads the key, and some after. These commands keep that order.

pub(in crate::api::resp::commands) mod claims;
mod common;
pub(in crate::api::resp::commands) mod entries;
pub(in crate::api::resp::commands) mod groups;
pub(in crate::api::resp::commands) mod info;
pub(in crate::api::resp::commands) mod reads;
pub(in crate::api::resp::commands) mod references;
