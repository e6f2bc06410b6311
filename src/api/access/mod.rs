//! Access control: what a client may do, and how much its org may use.
//!
//! `rules.rs` and [`limits`] decide, and are pure. `authorizer.rs` holds their state: the current rules, the tokens and each org's
//! usage. `caller/` is the service as one client may use it. The dialects send their commands through it, and it asks the
//! authorizer first.

pub(super) mod authorizer;
pub(super) mod caller;
pub mod limits;
mod rules;

pub use self::rules::{
    ClientIdentity, Denial, Grant, Pattern, Peer, Permission, RULE_ITEMS_MAX, RULES_MAX, Rule, ShardPattern, Tokens,
    check,
};
pub(crate) use self::rules::{demands_tokens, may_listen};
