//! The shards that `--org` and `--ns` leave to `backup` and `restore`.

use outrigger::types::{Namespace, Org, ShardId};

use super::failure::Failure;
use super::global::Global;

/// Which shards are meant.
pub(super) struct Selection {
    org: Option<Org>,
    namespace: Option<Namespace>,
}

impl Selection {
    /// All; those of an org; or one, whose org is `_` where none is named.
    pub(super) fn of(global: &Global) -> Result<Self, Failure> {
        let namespace = global.client.ns.as_deref().map(Namespace::parse).transpose()?;
        let org = global.client.org.as_deref().map(Org::parse).transpose()?;
        let org = org.or_else(|| namespace.as_ref().map(|_| Org::sentinel()));
        Ok(Self { org, namespace })
    }

    pub(super) fn org(&self) -> Option<&Org> {
        self.org.as_ref()
    }

    /// None where all are meant.
    pub(super) fn name(&self) -> Option<String> {
        let namespace = self.namespace.as_ref().map_or_else(String::new, |namespace| format!("/{namespace}"));
        Some(format!("{}{namespace}", self.org.as_ref()?))
    }

    pub(super) fn has(&self, shard: &ShardId) -> bool {
        self.org.as_ref().is_none_or(|org| shard.org == *org)
            && self.namespace.as_ref().is_none_or(|namespace| shard.namespace == *namespace)
    }

    /// Those of `shards` that are meant. It is a failure where some are named and none is there.
    pub(super) fn to_back_up(&self, mut shards: Vec<ShardId>) -> Result<Vec<ShardId>, Failure> {
        shards.retain(|shard| self.has(shard));
        self.not_found("to back up").filter(|_| shards.is_empty()).map_or(Ok(shards), Err)
    }

    /// What is wrong where nothing was found.
    pub(super) fn not_found(&self, place: &str) -> Option<Failure> {
        Some(Failure::Other(format!("there is no shard {} {place}", self.name()?)))
    }
}
