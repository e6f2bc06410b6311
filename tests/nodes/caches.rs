//! Bounds of single shards: caches evict, others refuse, and what frees room always passes.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use outrigger::client::{Client, Mirror};
use rand::prelude::*;
use rustix::process::Signal;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;

use super::redis::Redis;
use crate::common::{Cluster, Node, start_all, until};
use crate::operator::sees;

const MIB: usize = 1 << 20;
const CACHE: &str = "[limits]\nshards = [{ shard = \"acme/cache*\", bytes_max = \"1MiB\", evict = true }]\n";

async fn client(node: &Node, shard: &str) -> Redis {
    let mut redis = Redis::at(&node.socket()).await;
    assert_eq!(redis.ask(&format!("AUTH {shard} any")).await, ["OK"]);
    redis
}

/// Each node's client writes its share of ten times the bound, in pipelines. No write fails, and no file doubles.
async fn overfill(cluster: &Cluster, value_bytes: usize, write: impl Fn(&str, &str) -> String) {
    let (value, write) = (&"v".repeat(value_bytes), &write);
    let each = (20_000 / value_bytes).max(1);
    let writers = cluster.nodes.iter().map(async |node| {
        let mut redis = client(node, "acme/cache").await;
        for round in 0..10 * MIB / cluster.nodes.len() / value_bytes / each {
            redis.all((0..each).map(|n| write(&format!("{}:{round}:{n}", node.name), value))).await;
        }
    });
    join_all(writers).await;
    for node in &cluster.nodes {
        // Files never shrink while the disk has room.
        let bytes = std::fs::metadata(node.data().join("acme/cache.db")).unwrap().len();
        assert!(bytes < 2 * MIB as u64, "{}: {bytes}", node.name);
    }
}

/// A cache that nobody cleaned filled the quota of its org, and so stopped the org's queues.
#[tokio::test(flavor = "multi_thread")]
async fn a_cache_evicts_its_oldest_keys_and_nothing_else() {
    let cluster =
        Cluster::start_with(3, &format!("{CACHE}orgs = [{{ org = \"acme\", bytes_max = \"4MiB\" }}]\n")).await;
    let node = &cluster.nodes[0];
    let (mut cache, mut jobs) = (client(node, "acme/cache").await, client(node, "acme/jobs").await);
    cache.ask("SET lock/report holder EX 3600; SET first v").await;
    jobs.ask("SET first v").await;
    overfill(&cluster, 3_000, |key, value| format!("SET {key} {value}")).await;
    assert_eq!(cache.ask("SET last v; MGET lock/report first last").await, ["holder", "v"]);
    assert!(cache.number("DBSIZE").await > 100, "it is not emptied");
    assert_eq!(jobs.number("RPUSH queue job; EXISTS first queue").await, 2);
    let mut evicted = 0.0;
    for node in &cluster.nodes {
        evicted += node.metric("outrigger_evicted_keys_total").await.unwrap_or(0.0);
    }
    assert!(evicted > 2_500.0, "{evicted}");
    sees(node, "the use of its limits", |status| {
        ["cache acme/cache uses ", "its largest shard is acme/cache"]
            .iter()
            .all(|part| status.notes.iter().any(|note| note.contains(part)))
    })
    .await;
    assert!(node.has_counted("outrigger_limit_use_ratio{kind=\"cache\",limit=\"acme/cache*\"}").await);
}

/// Reads did not count, so the most used key went as soon as any. So did one that a single node kept writing.
#[tokio::test(flavor = "multi_thread")]
async fn a_cache_keeps_what_is_used_on_any_node() {
    let mut cluster = Cluster::prepare_voters(5, 3);
    cluster.nodes.iter().for_each(|node| node.reconfigure("[cluster]", &format!("{CACHE}[cluster]")));
    cluster.nodes[4].reconfigure("[cluster]", "[store]\ncopy_size_max = \"0B\"\n[cluster]");
    start_all(&mut cluster.nodes).await;
    let (mut writer, value) = (client(&cluster.nodes[0], "acme/cache").await, "v".repeat(10_000));
    writer.ask("MSET unused v leased v local v several v multi v remote v script v; SET brief v EX 600").await;
    let mut users = Vec::new();
    for (node, suffix, command) in [
        (3, "", "GET leased"),
        (3, "~local", "GET local"),
        (2, "~quorum", "MGET several brief"),
        (1, "", "MULTI; GET multi; EXEC"),
        (4, "", "MULTI; GET remote; EXEC"),
        (3, "", "EVAL return(redis.call(ARGV[1],ARGV[2])) 0 GET script"),
        (0, "", "INCR counter"),
    ] {
        users.push((client(&cluster.nodes[node], &format!("acme/cache{suffix}")).await, command));
    }
    for round in 0..20 {
        for (redis, command) in &mut users {
            redis.ask(command).await;
        }
        writer.all((0..10).map(|n| format!("SET {round}:{n} {value} EX 3600"))).await;
        until("the cache has room", async || writer.number("DBSIZE").await <= 101).await;
    }
    let mut kept = writer.ask("KEYS [a-z]*").await;
    kept.sort();
    assert_eq!(kept, ["brief", "counter", "leased", "local", "multi", "remote", "script", "several"]);
    assert_eq!(writer.number("GET counter").await, 20);
}

/// Tombstones of an hour would be several times the bound.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_cache_of_small_values_forgets_its_deletions_in_time() {
    let cluster = Cluster::start_with(3, CACHE).await;
    overfill(&cluster, 250, |key, value| format!("SET {key} {value} EX 3600")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_cache_evicts_large_collections() {
    let cluster = Cluster::start_with(1, CACHE).await;
    overfill(&cluster, 40_000, |key, value| format!("RPUSH {key} {}", vec![&value[..1_000]; 40].join(" "))).await;
}

/// `MULTI; HDEL; ZREM; EXEC`, by which Celery acknowledges a job, was refused for the quota. So were `LMOVE` and scripts that pop.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_shard_takes_what_frees_room_and_refuses_the_rest() {
    let cluster = Cluster::start_with(1, "[limits]\nshards = [{ shard = \"acme/*\", bytes_max = \"1GiB\" }]\n").await;
    let node = &cluster.nodes[0];
    let mut redis = client(node, "acme/jobs").await;
    redis.ask("HSET unacked a 1 b 2; ZADD index 1 a 2 b; RPUSH queue 1 2 3 4; SADD new 1 2").await;
    redis.ask("XADD events 1 f v; XGROUP CREATE events g 0").await;
    redis.all((0..20).map(|n| format!("SET large{n} {}", "v".repeat(20_000)))).await;
    node.reconfigure("1GiB", "200KiB");
    until("the limit holds", async || redis.ask("SET k v").await.concat().starts_with("-QUOTA shard acme/jobs has"))
        .await;
    assert_eq!(redis.ask("MULTI; HDEL unacked a; ZREM index a; EXEC").await, ["1", "1"]);
    assert_eq!(redis.ask("EVAL \"return redis.call('LPOP', 'queue')\" 0").await, ["1"]);
    assert_eq!(redis.ask("LMOVE queue active LEFT RIGHT").await, ["2"]);
    assert_eq!(redis.ask("BLMOVE queue blocked LEFT RIGHT 1").await, ["3"]);
    assert_eq!(redis.ask("SMOVE new done 1").await, ["1"]);
    assert_eq!(redis.ask("RENAME active taken").await, ["OK"]);
    assert_eq!(redis.ask("XREADGROUP GROUP g first STREAMS events >").await, ["events", "1-0", "f", "v"]);
    assert_eq!(redis.ask("XCLAIM events g heir 0 1 JUSTID").await, ["1-0"]);
    assert_eq!(redis.ask("XACK events g 1").await, ["1"]);
    // So Celery notes a job that it has popped. The connection is a worker since its `BLMOVE`.
    assert_eq!(redis.ask("MULTI; ZADD index 3 c; HSET unacked c 3; EXEC").await, ["1", "1"]);
    for adds in
        ["MULTI; HSET unacked d 4; RPUSH queue 5; EXEC", "COPY queue other", "EVAL \"redis.call('SET', 'k', '')\" 0"]
    {
        assert!(redis.ask(adds).await.concat().starts_with("-QUOTA"), "{adds}");
    }
    assert_eq!(client(node, "acme/other").await.ask("SET k v").await, ["OK"], "each shard has the bound for itself");
    redis.all((0..20).map(|n| format!("DEL large{n}"))).await;
    until("there is room again", async || redis.ask("SET k v").await == ["OK"]).await;
}

/// Moves to ever new keys went past every bound.
#[tokio::test(flavor = "multi_thread")]
async fn a_shard_far_beyond_its_bound_takes_no_move_to_a_new_key() {
    let cluster = Cluster::start_with(1, "[limits]\nshards = [{ shard = \"acme/*\", bytes_max = \"1GiB\" }]\n").await;
    let node = &cluster.nodes[0];
    let mut redis = client(node, "acme/jobs").await;
    redis.ask("RPUSH queue 1 2 3 4; RPUSH active 0; XADD events 1 f v; XGROUP CREATE events g 0").await;
    redis.all((0..20).map(|n| format!("SETRANGE large{n} 1000000 v"))).await;
    node.reconfigure("1GiB", "200KiB");
    until("the limit holds", async || redis.ask("SET k v").await.concat().starts_with("-QUOTA")).await;
    for moves in [
        "LMOVE queue new LEFT RIGHT",
        "BLMOVE queue new LEFT RIGHT 1",
        "RENAME queue new",
        "XREADGROUP GROUP g c STREAMS events >",
    ] {
        assert!(redis.ask(moves).await.concat().starts_with("-QUOTA"), "{moves}");
    }
    assert_eq!(redis.ask("BLMOVE queue active LEFT RIGHT 1").await, ["1"]);
    assert_eq!(redis.ask("BLPOP queue 1").await, ["queue", "2"]);
}

const BOUND: usize = 256 * 1024;

/// A plain model of a shard: the bytes that each key counts.
type Sizes = BTreeMap<String, usize>;

/// One of 400 keys with long names, the bytes that it is going to count, and its `SET`.
fn random_set(random: &mut StdRng) -> (String, usize, String) {
    let (key, value) = (format!("{:0200}", random.random_range(0..400)), "v".repeat(random.random_range(1..12_000)));
    let set = format!("SET {key} {value}{}", if random.random() { " EX 3600" } else { "" });
    (key, 232 + value.len(), set)
}

/// A write is refused exactly if the model has no room for it.
async fn play_quota(redis: &mut Redis, model: &mut Sizes, random: &mut StdRng) {
    // This also brings the node's copy up to date.
    assert_eq!(redis.number("DBSIZE").await, model.len());
    for _ in 0..40 {
        let (key, bytes, set) = random_set(random);
        if random.random_ratio(1, 5)
            && let Some((key, _)) = model.pop_first()
        {
            assert_eq!(redis.number(&format!("DEL {key}")).await, 1);
        }
        let (used, reply) = (model.values().sum::<usize>(), redis.ask(&set).await.concat());
        if used + bytes <= BOUND {
            assert_eq!(reply, "OK", "{used} + {bytes}");
            model.insert(key, bytes);
        } else {
            assert!(reply.starts_with("-QUOTA"), "{used} + {bytes}: {reply}");
        }
    }
}

/// Keys go only once the model is full, and then little more than need to.
async fn play_cache(redis: &mut Redis, model: &mut Sizes, random: &mut StdRng) {
    let full = BOUND / 10 * 9;
    for _ in 0..20 {
        let (key, bytes, set) = random_set(random);
        assert_eq!(redis.ask(&set).await, ["OK"]);
        model.insert(key, bytes);
        if model.values().sum::<usize>() > full {
            until("keys are evicted", async || {
                let keys = redis.ask("KEYS *").await;
                model.retain(|key, _| keys.contains(key));
                model.values().sum::<usize>() <= full
            })
            .await;
            assert!(model.values().sum::<usize>() > BOUND / 2, "{} keys are left", model.len());
        }
    }
    if model.values().sum::<usize>() + 12_000 < full {
        for _ in 0..4 {
            let names: Vec<_> = (0..40).map(|_| format!("{:0200}", random.random::<u64>())).collect();
            assert_eq!(redis.number(&format!("MSET {} v; DEL {}", names.join(" v "), names.join(" "))).await, 40);
        }
        for _ in 0..8 {
            let name = random.random::<u64>();
            redis.ask(&format!("SET {name} {} PX 1", "v".repeat(11_000))).await;
            until("it has expired", async || redis.number(&format!("EXISTS {name}")).await == 0).await;
        }
    }
    assert_eq!(redis.number("DBSIZE").await, model.len());
}

/// Tombstones, expired values and overwritten ones took the room of live keys. `SEED` plays another game.
#[tokio::test(flavor = "multi_thread")]
async fn quotas_and_caches_follow_a_plain_model() {
    let shards =
        r#"{ shard = "t/cache", bytes_max = "256KiB", evict = true }, { shard = "t/quota", bytes_max = "256KiB" }"#;
    let limits = format!("[limits]\nshards = [{shards}]\norgs = [{{ org = \"u\", bytes_max = \"256KiB\" }}]\n");
    let mut cluster = Cluster::start_with(3, &limits).await;
    let random = &mut StdRng::seed_from_u64(std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap()));
    let (mut cache, mut quotas) = (Sizes::new(), [("t/quota~quorum", Sizes::new()), ("u/any~quorum", Sizes::new())]);
    for (turn, writer) in [0, 2, 1, 0, 1, 0].into_iter().enumerate() {
        if turn == 3 {
            cluster.nodes[2].kill();
        }
        let node = &cluster.nodes[writer];
        play_cache(&mut client(node, "t/cache~quorum").await, &mut cache, random).await;
        for (shard, model) in &mut quotas {
            let mut redis = client(node, shard).await;
            if turn == 4 {
                assert_eq!(redis.ask("FLUSHDB").await, ["OK"]);
                model.clear();
            }
            play_quota(&mut redis, model, random).await;
        }
    }
}

/// Writes in flight count, but those of one key only once.
#[tokio::test(flavor = "multi_thread")]
async fn a_pipeline_neither_overruns_a_quota_nor_fills_it_with_one_key() {
    let cluster = Cluster::start_with(1, "[limits]\nshards = [{ shard = \"t/*\", bytes_max = \"256KiB\" }]\n").await;
    let (mut redis, value) = (client(&cluster.nodes[0], "t/quota").await, "v".repeat(20_000));
    redis.all((0..50).map(|_| format!("SET page {value}"))).await;
    let sets: Vec<_> = (0..50).map(|n| format!("SET {n} {value}")).collect();
    let keys = redis.number(&format!("{}; DBSIZE", sets.join("; "))).await;
    assert!((7..=13).contains(&keys), "{keys}");
}

/// It was accepted in silence.
#[tokio::test(flavor = "multi_thread")]
async fn settings_without_effect_are_pointed_out() {
    let mut cluster = Cluster::prepare_voters(1, 1);
    let reads = "quorum_reads = [\"acme/c*\"]\nlocal_reads = [\"acme/cache\", \"acme/*\"]";
    cluster.nodes[0].reconfigure("[socket]", &format!("{CACHE}[socket]\n{reads}"));
    start_all(&mut cluster.nodes).await;
    let node = &cluster.nodes[0];
    until("it warns", async || node.log().contains("the entry \"acme/cache\" never applies")).await;
    assert_eq!(node.log().matches("never applies").count(), 1);
}

/// The pod stands still while the job arrives, so the home pops it for a worker that has left. It is put back by the pod, or by the home if
/// the pod dies.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_shard_takes_back_what_was_popped_for_nobody() {
    let mut cluster = Cluster::prepare_voters(2, 1);
    let sections = "[store]\ncopy_size_max = \"0B\"\n[limits]\nshards = [{ shard = \"_/*\", bytes_max = \"1GiB\" }]\n";
    cluster.nodes.iter().for_each(|node| node.configure(sections));
    crate::common::start_all(&mut cluster.nodes).await;
    let (voter, pod) = (&cluster.nodes[0], &cluster.nodes[1]);
    let (mut pusher, mut onlooker) = (Redis::at(&voter.socket()).await, Redis::at(&pod.socket()).await);
    pusher.ask("RPUSH jobs job; SETRANGE large 210000 v").await;
    voter.reconfigure("1GiB", "200KiB");
    until("the limit holds", async || pusher.ask("SET k v").await.concat().starts_with("-QUOTA")).await;
    for signal in [Signal::CONT, Signal::KILL] {
        assert_eq!(pusher.ask("RENAME jobs staged").await, ["OK"]);
        let mut worker = UnixStream::connect(pod.socket()).await.unwrap();
        worker.write_all(b"BLPOP jobs 0\r\n").await.unwrap();
        until("it blocks", async || onlooker.ask("INFO clients").await.concat().contains("blocked_clients:1")).await;
        // This follows the standing request to the home.
        onlooker.ask("LPOP none").await;
        pod.stop().await;
        drop(worker);
        assert_eq!(pusher.ask("RENAME staged jobs").await, ["OK"]);
        // The pop is a write of its own, after the rename. This one queues behind it.
        assert_eq!(pusher.number("LREM jobs 1 none").await, 0);
        pod.signal(signal);
        if signal == Signal::CONT {
            until("it has left", async || onlooker.ask("INFO clients").await.concat().contains("blocked_clients:0"))
                .await;
            assert_eq!(pusher.number("LLEN jobs").await, 1);
        } else {
            until("the job is back", async || pusher.number("LLEN jobs").await == 1).await;
        }
    }
}

/// A flush is kept in the configuration, and a single node that has written one can no longer change its name.
#[tokio::test(flavor = "multi_thread")]
async fn a_large_shard_is_flushed_in_one_step_except_on_a_single_node() {
    for (nodes, epoch) in [(1, 1), (3, 3)] {
        let cluster = Cluster::start(nodes).await;
        let (node, pairs) = (&cluster.nodes[0], |set| (0..100).map(move |n| format!(" k{set}.{n} v")));
        let mut redis = client(node, "acme/cache").await;
        for set in 0..50 {
            assert_eq!(redis.ask(&format!("MSET{}", pairs(set).collect::<String>())).await, ["OK"]);
        }
        let http = Client::builder(node.socket()).shard("acme", "cache").unwrap().build();
        let (mut watch, mut mirror) = (http.watch("k7.", None).await.unwrap(), Mirror::default());
        let mut follow_until = async |rows| {
            while mirror.rows().len() != rows {
                mirror.apply(watch.next().await.unwrap());
            }
        };
        follow_until(100).await;
        // The second one finds nothing to flush.
        for _ in 0..2 {
            assert_eq!(redis.ask("FLUSHDB").await, ["OK"]);
        }
        assert_eq!(redis.ask("DBSIZE").await, ["0"]);
        follow_until(0).await;
        assert_eq!(http.cluster().await.unwrap().epoch, epoch);
    }
}
