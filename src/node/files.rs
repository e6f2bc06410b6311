//! Divides the process's limit on open files among shards, connections and the node's own needs.
//!
//! Each connection takes a file descriptor, as do the journal and the peers' endpoint, and each open shard takes several. Under a low
//! limit, clients could take them all and leave none for shards and probes. So the node's limits are derived from the process's limit once
//! at startup, after reserving what the node itself needs.

use rustix::process::{Resource, getrlimit};

use super::Error;
use crate::admin;
use crate::api;
use crate::store::{APPLIERS, FILES_PER_SHARD_MAX, OPEN_SHARDS_MAX};

/// Reserved for the journal, peers, ports, copies of shards, DNS lookups, key files and the runtime.
const OWN_FILES: usize = 80;
/// The fewest open shards with which a node is usable.
const OPEN_SHARDS_MIN: usize = 8;
/// The fewest connections to the socket.
const CONNECTIONS_MIN: usize = 16;
/// The fewest connections to the admin port.
const ADMIN_CONNECTIONS_MIN: usize = 8;
/// The fewest connections over the limit that can be sent an error at once.
const REFUSALS_MIN: usize = 4;

/// The fewest open files that a node starts with.
pub const OPEN_FILES_MIN: usize =
    reserved_files(OPEN_SHARDS_MIN) + CONNECTIONS_MIN + ADMIN_CONNECTIONS_MIN + REFUSALS_MIN;
/// With this many, none of the node's default limits has to be lowered.
pub const OPEN_FILES_WANTED: usize = wanted_files(api::CONNECTIONS_MAX);

const fn wanted_files(connections: usize) -> usize {
    reserved_files(OPEN_SHARDS_MAX) + connections + admin::CONNECTIONS_MAX + api::REFUSALS_MAX
}

/// The files that a node needs with this many shards open. An applier may open one more shard.
const fn reserved_files(open_shards: usize) -> usize {
    OWN_FILES + (open_shards + APPLIERS) * FILES_PER_SHARD_MAX
}

/// The process's limit on open files, or `None` if it is unlimited.
pub(super) fn limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// The node's limits that depend on the number of open files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileBudget {
    /// Shards open at once.
    pub(super) open_shards: usize,
    /// Connections to the socket.
    pub(super) connections: usize,
    /// Connections over the limit that are being sent an error at once.
    pub(super) refusals: usize,
    /// Connections to the admin port.
    pub(super) admin_connections: usize,
}

impl FileBudget {
    /// What `limit` open files allow, of so many `connections_max`.
    pub(super) fn for_limit(limit: Option<u64>, connections_max: usize) -> Result<Self, Error> {
        let all = Self {
            open_shards: OPEN_SHARDS_MAX,
            connections: connections_max,
            refusals: api::REFUSALS_MAX,
            admin_connections: admin::CONNECTIONS_MAX,
        };
        let limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
        let wanted = wanted_files(connections_max);
        if limit >= wanted {
            return Ok(all);
        }
        let too_few = || Error::TooFewFiles { limit, min: OPEN_FILES_MIN, wanted };
        // The admin port and the refusals each get a small fixed fraction of the limit.
        let admin_connections = (limit / 32).clamp(ADMIN_CONNECTIONS_MIN, all.admin_connections);
        let refusals = (limit / 64).clamp(REFUSALS_MIN, all.refusals);
        let rest = limit.checked_sub(reserved_files(0) + admin_connections + refusals).ok_or_else(too_few)?;
        // Half of the rest is for shards and half for clients. Clients also get what shards do not need.
        let open_shards = (rest / 2 / FILES_PER_SHARD_MAX).clamp(OPEN_SHARDS_MIN, all.open_shards);
        let connections = rest.saturating_sub(open_shards * FILES_PER_SHARD_MAX);
        if connections < CONNECTIONS_MIN {
            return Err(too_few());
        }
        Ok(Self { open_shards, connections: connections.min(connections_max), refusals, admin_connections })
    }

    /// Logs the resulting limits.
    pub(super) fn log_limits(&self, limit: Option<u64>, connections_max: usize) {
        let limit = limit.map_or_else(|| "none".to_owned(), |limit| limit.to_string());
        let Self { open_shards, connections, admin_connections, .. } = *self;
        if connections < connections_max || open_shards < OPEN_SHARDS_MAX {
            tracing::warn!(
                limit,
                wanted = wanted_files(connections_max),
                connections,
                open_shards,
                admin_connections,
                "the limit of open files is low: connections to the socket and open shards are limited to these numbers; \
                 raise the hard limit (ulimit -Hn, LimitNOFILE=, the container runtime's nofile)"
            );
        } else {
            tracing::info!(limit, connections, open_shards, admin_connections, "open files suffice");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn needed(budget: FileBudget) -> usize {
        reserved_files(budget.open_shards) + budget.connections + budget.refusals + budget.admin_connections
    }

    #[test]
    fn the_derived_limits_never_exceed_the_limit_on_open_files() {
        let all = FileBudget::for_limit(None, api::CONNECTIONS_MAX).unwrap();
        assert_eq!((all.connections, all.open_shards), (api::CONNECTIONS_MAX, OPEN_SHARDS_MAX));
        assert_eq!(needed(all), OPEN_FILES_WANTED);
        assert_eq!((OPEN_FILES_MIN, OPEN_FILES_WANTED), (218, 11_638), "as docs/operations.md says");
        let mut last = None;
        for limit in 0..=OPEN_FILES_WANTED {
            match FileBudget::for_limit(Some(limit as u64), api::CONNECTIONS_MAX) {
                Ok(budget) => {
                    assert!(limit >= OPEN_FILES_MIN && needed(budget) <= limit, "{limit}: {budget:?}");
                    assert!(budget.open_shards >= OPEN_SHARDS_MIN && budget.connections >= CONNECTIONS_MIN);
                    last = Some(budget);
                }
                Err(refusal) => {
                    assert!(limit < OPEN_FILES_MIN, "{limit}: {refusal}");
                    assert!(refusal.to_string().contains("ulimit"), "{refusal}");
                }
            }
        }
        assert_eq!(last, Some(all));
    }
}
