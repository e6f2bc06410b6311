//! The shards that `--org` and `--ns` select for `backup` and `restore`.

use outrigger::types::{Namespace, Org, ShardId};

use super::failure::Failure;
use super::global::Global;

/// A selection of shards.
pub(super) struct Selection {
    org: Option<Org>,
    namespace: Option<Namespace>,
}

impl Selection {
    /// Selects all shards, those of an org, or a single shard. A single shard's org defaults to `_`.
    pub(super) fn of(global: &Global) -> Result<Self, Failure> {
        let namespace = global.client.ns.as_deref().map(Namespace::parse).transpose()?;
        let org = global.client.org.as_deref().map(Org::parse).transpose()?;
        let org = org.or_else(|| namespace.as_ref().map(|_| Org::sentinel()));
        Ok(Self { org, namespace })
    }

    pub(super) fn org(&self) -> Option<&Org> {
        self.org.as_ref()
    }

    /// The selection as text, or `None` if all shards are selected.
    pub(super) fn name(&self) -> Option<String> {
        let namespace = self.namespace.as_ref().map_or_else(String::new, |namespace| format!("/{namespace}"));
        Some(format!("{}{namespace}", self.org.as_ref()?))
    }

    pub(super) fn has(&self, shard: &ShardId) -> bool {
        self.org.as_ref().is_none_or(|org| shard.org == *org)
            && self.namespace.as_ref().is_none_or(|namespace| shard.namespace == *namespace)
    }

    /// The selected ones among `shards`. Fails if the options name some and none exists.
    pub(super) fn to_back_up(&self, mut shards: Vec<ShardId>) -> Result<Vec<ShardId>, Failure> {
        shards.retain(|shard| self.has(shard));
        self.not_found("to back up").filter(|_| shards.is_empty()).map_or(Ok(shards), Err)
    }

    /// The error for a selection that matches nothing. `suffix` ends its message. `None` if all shards are selected.
    pub(super) fn not_found(&self, suffix: &str) -> Option<Failure> {
        Some(Failure::Other(format!("there is no shard {} {suffix}", self.name()?)))
    }
}
