//! What Redis' own monitoring reads: `INFO` and `SLOWLOG`.

use super::redis::{Redis, checkpoint};
use crate::common::{Cluster, eventually, secret};

fn field<'a>(info: &'a [String], name: &str) -> &'a str {
    info[0]
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
        .unwrap_or_else(|| panic!("{name}: {info:?}"))
}

/// It said `expires=0` whatever expired, and had no keyspace by default. Whoever checked a migration took the times to live for lost.
#[tokio::test(flavor = "multi_thread")]
async fn info_counts_keys_hits_and_commands() {
    let cluster = Cluster::start(1).await;
    let mut redis = Redis::at(&cluster.nodes[0].socket()).await;
    redis.ask("SET a 1 EX 1000; SET b 1 EX 9000; SET c 1; SET d 1 EX 50").await;
    // Some are counted in the file, and some in memory.
    checkpoint(&cluster.nodes[0]);
    redis.ask("EXPIRE c 3000; PERSIST b; DEL d; GET a; GET none; MGET a b none; GET; HSET a field 1; LLEN a").await;
    for command in ["INFO", "INFO keyspace", "INFO all"] {
        // A plain one does not wait long for its first count.
        let info = eventually("the keys are counted", async || {
            Some(redis.ask(command).await).filter(|info| command != "INFO" || info[0].contains("db0:"))
        })
        .await;
        let mean_ttl: u64 = field(&info, "db0").strip_prefix("keys=3,expires=2,avg_ttl=").unwrap().parse().unwrap();
        assert!((1_800_000..=2_000_000).contains(&mean_ttl), "{mean_ttl}");
    }
    let info = redis.ask("INFO stats commandstats").await;
    assert_eq!(["keyspace_hits", "keyspace_misses", "evicted_keys"].map(|name| field(&info, name)), ["4", "2", "0"]);
    let (get, hset) = (field(&info, "cmdstat_get"), field(&info, "cmdstat_hset"));
    assert!(get.starts_with("calls=2,usec=") && get.ends_with(",rejected_calls=1,failed_calls=0"), "{get}");
    assert!(hset.starts_with("calls=1,usec=") && hset.ends_with(",failed_calls=1"), "{hset}");
    assert!(field(&info, "cmdstat_llen").ends_with(",failed_calls=1"), "{info:?}");
    // These errors were not counted.
    redis.ask("EVAL \"error('x')\" 0; RENAME none other; OBJECT FREQ a; CLIENT KILL 127.0.0.1:1").await;
    let info = redis.ask("INFO commandstats").await;
    for command in ["eval", "rename", "object|freq", "client|kill"] {
        assert!(field(&info, &format!("cmdstat_{command}")).ends_with(",failed_calls=1"), "{command}: {info:?}");
    }
    let in_multi = redis.ask("MULTI; INFO; EXEC").await;
    assert!(field(&in_multi, "loading") == "0" && !in_multi[0].contains("cmdstat"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_slow_log_shows_a_tenant_its_own_commands() {
    const SLOW: &str = "for n = 1, 20000000 do end";
    let mut cluster = Cluster::prepare(1);
    let rules = ["acme", "other"].map(|org| {
        let file = cluster.nodes[0].config().with_file_name(org);
        secret(&file, &org.repeat(8));
        format!("{{ token_file = {:?}, orgs = [{org:?}], allow = \"write\" }}", file.display().to_string())
    });
    cluster.nodes[0].configure(&format!("[access]\nrules = [{}]\n", rules.join(", ")));
    cluster.nodes[0].start_ready().await;
    let client = async |org: &str| {
        let mut redis = Redis::at(&cluster.nodes[0].socket()).await;
        assert_eq!(redis.ask(&format!("AUTH {org}/web {}; CLIENT SETNAME report", org.repeat(8))).await, ["OK"]);
        redis
    };
    let (mut acme, mut other) = (client("acme").await, client("other").await);
    acme.ask(&format!("BLPOP none 0.05; EVAL \"{SLOW}\" 0")).await;
    assert_eq!(other.number("SLOWLOG RESET; SLOWLOG LEN").await, 0);
    let entry = acme.ask("SLOWLOG GET -1").await;
    assert_eq!(
        (entry.len(), &entry[3..6], entry[7].as_str()),
        (8, &["EVAL", SLOW, "0"].map(str::to_owned)[..], "report")
    );
    assert!(entry[2].parse::<u64>().unwrap() >= 10_000, "{entry:?}");
    assert_eq!(acme.number("SLOWLOG RESET; SLOWLOG LEN").await, 0);
}
