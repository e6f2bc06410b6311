//! The commands of Redis that are not supported, and the explanations that are appended to Redis' error for them. Pure.

use crate::api::error::ApiError;
use crate::api::resp::args::Refusal;

const FUNCTIONS: &str = "\
    fcall fcall_ro function";
const OTHERS: &str = "\
    acl asking bgrewriteaof bgsave client|pause \
    client|unpause cluster command|getkeysandflags config|resetstat config|rewrite \
    debug failover lastsave latency lolwut memory|doctor memory|malloc-stats memory|purge \
    memory|stats migrate module move pfdebug pfselftest psync replconf replicaof \
    restore-asking save script|debug script|kill shutdown slaveof swapdb sync \
    arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset arnext arop \
    arring arscan arseek arset client|capa client|import-source clusterscan commandlog hotkeys script|show trimslots \
    vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr vsim xcfgset xidmprecord xnack";

const REASONS: [(&str, &str); 2] =
    [(FUNCTIONS, "has scripts (EVAL), but no functions"), (OTHERS, "does not have this command of Redis")];

/// The commands that Redis keeps from scripts too, with their subcommands.
const NOT_FOR_SCRIPTS: &str = "\
    auth client config discard eval eval_ro evalsha evalsha_ro exec hello monitor multi psubscribe punsubscribe \
    quit reset role script ssubscribe subscribe sunsubscribe unsubscribe unwatch watch";

/// Whether a script in Redis may call this command, which is one that a node has. A subcommand is named as `client|id`.
pub(in crate::api::resp) fn is_for_scripts_in_redis(name: &str) -> bool {
    !NOT_FOR_SCRIPTS.split(' ').any(|known| name.split('|').next() == Some(known))
}

/// Refuses an unknown command with `why`. If Redis has a command of this name, the error is the node's own, and says where to look.
pub(in crate::api::resp) fn unknown_command(why: &str, name: &str) -> Refusal {
    match REASONS.iter().find(|(names, _)| names.split(' ').any(|known| known.eq_ignore_ascii_case(name))) {
        Some((_, reason)) => {
            let why = why.trim_end();
            ApiError::Invalid(format!("{why} (Outrigger {reason}: see COMMAND LIST, or docs/guide/redis.md)")).into()
        }
        None => Refusal::new(format!("ERR {why}")),
    }
}
