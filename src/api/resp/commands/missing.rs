//! The commands of Redis that are not supported, and the explanations that are appended to Redis' error for them. Pure.

const FUNCTIONS: &str = "\
    fcall fcall_ro function";
const OTHERS: &str = "\
    acl asking bgrewriteaof bgsave client|pause \
    client|unpause cluster command|getkeysandflags config|resetstat config|rewrite \
    debug failover lastsave latency lolwut memory|doctor memory|malloc-stats memory|purge \
    memory|stats migrate module move pfdebug pfselftest psync replconf replicaof \
    restore-asking save script|debug script|kill shutdown slaveof swapdb sync";

const REASONS: [(&str, &str); 2] =
    [(FUNCTIONS, "has scripts (EVAL), but no functions"), (OTHERS, "does not have this command of Redis")];

/// `line`, with the reason and where to look if Redis has a command of this name. A subcommand is named as `client|pause`.
pub(in crate::api::resp) fn with_unsupported_reason(line: String, name: &str) -> String {
    match REASONS.iter().find(|(names, _)| names.split(' ').any(|known| known.eq_ignore_ascii_case(name))) {
        Some((_, reason)) => {
            format!("{} (Outrigger {reason}: see COMMAND LIST, or docs/guide/redis.md)", line.trim_end())
        }
        None => line,
    }
}
