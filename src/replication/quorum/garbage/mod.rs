//! Forgetting what nobody sees any more: deletions that are old enough (rule 10), which `collect` has forgotten on all replicas and
//! `floors` on this one, and values that have expired (rule 15), which `expire` deletes, and `expiry_backlog` where they pile up. `orphans` deletes the pages of
//! collections that are gone.

pub(super) mod collect;
pub(super) mod expire;
pub(super) mod expiry_backlog;
pub(super) mod floors;
pub(super) mod orphans;
mod pacing;
mod rota;
mod sweep_plan;
