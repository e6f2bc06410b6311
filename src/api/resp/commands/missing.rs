//! The commands of Redis 7.2 that are not here, and what their errors say behind Redis' words. Pure.

const TYPES: &str = "\
    blmove blmpop blpop brpop brpoplpush bzmpop bzpopmax bzpopmin geoadd geodist geohash geopos georadius \
    georadius_ro georadiusbymember georadiusbymember_ro geosearch geosearchstore hdel hexists hget hgetall hincrby \
    hincrbyfloat hkeys hlen hmget hmset hrandfield hscan hset hsetnx hstrlen hvals lindex linsert llen lmove lmpop \
    lpop lpos lpush lpushx lrange lrem lset ltrim pfadd pfcount pfdebug pfmerge pfselftest rpop rpoplpush rpush \
    rpushx sadd scard sdiff sdiffstore sinter sintercard sinterstore sismember smembers smismember smove sort \
    sort_ro spop srandmember srem sscan sunion sunionstore xack xadd xautoclaim xclaim xdel xgroup xinfo xlen \
    xpending xrange xread xreadgroup xrevrange xsetid xtrim zadd zcard zcount zdiff zdiffstore zincrby zinter \
    zintercard zinterstore zlexcount zmpop zmscore zpopmax zpopmin zrandmember zrange zrangebylex zrangebyscore \
    zrangestore zrank zrem zremrangebylex zremrangebyrank zremrangebyscore zrevrange zrevrangebylex zrevrangebyscore \
    zrevrank zscan zscore zunion zunionstore";
const FUNCTIONS: &str = "\
    fcall fcall_ro function";
const OTHERS: &str = "\
    acl asking bgrewriteaof bgsave client|pause \
    client|unpause cluster command|getkeys command|getkeysandflags config|resetstat config|rewrite \
    config|set debug failover lastsave latency lolwut memory migrate module monitor move psync replconf replicaof \
    restore-asking role save script|debug script|kill shutdown slaveof slowlog swapdb sync";

const REASONS: [(&str, &str); 4] = [
    (TYPES, "keeps strings only"),
    (FUNCTIONS, "has scripts (EVAL), but no functions"),
    ("wait waitaof", "answers a write once a majority has it, unless it is local"),
    (OTHERS, "does not have this command of Redis"),
];

/// `line`, with the reason and where to look if Redis has a command of this name. A subcommand is named as `config|set`.
pub(in crate::api::resp) fn explained(line: String, name: &str) -> String {
    match REASONS.iter().find(|(names, _)| names.split(' ').any(|known| known.eq_ignore_ascii_case(name))) {
        Some((_, reason)) => {
            format!("{} (Outrigger {reason}: see COMMAND LIST, or docs/guide/redis.md)", line.trim_end())
        }
        None => line,
    }
}
