//! Real nodes under a limit of memory.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;

use crc::{CRC_64_REDIS, Crc};

use crate::common::{Cluster, Node, TEST_TIMEOUT, start_all, until};
use crate::operator::raw;

const MEMORY_MAX_MIB: usize = 256;

async fn start(count: usize) -> Cluster {
    let mut cluster = Cluster::prepare(count);
    for node in &cluster.nodes {
        node.reconfigure("[node]\n", &format!("[node]\nmemory_max = \"{MEMORY_MAX_MIB}MiB\"\n"));
    }
    start_all(&mut cluster.nodes).await;
    cluster
}

struct Caller(BufReader<UnixStream>);

impl Caller {
    fn of(node: &Node, org: usize) -> Self {
        let stream = UnixStream::connect(node.socket()).unwrap();
        stream.set_read_timeout(Some(2 * TEST_TIMEOUT)).unwrap();
        let mut caller = Self(BufReader::new(stream));
        assert_eq!(caller.ask(&[b"AUTH", format!("org{org}/app").as_bytes(), b"-"]), "+OK");
        caller
    }

    fn send(&mut self, words: &[&[u8]]) {
        let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
        for word in words {
            bytes.extend([format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat());
        }
        self.0.get_mut().write_all(&bytes).unwrap();
    }

    fn line(&mut self) -> String {
        (&mut self.0).lines().next().unwrap().unwrap()
    }

    fn ask(&mut self, words: &[&[u8]]) -> String {
        self.send(words);
        self.line()
    }

    /// Returns the refusal.
    fn subscribe_until_refused(&mut self, prefix: &str) -> String {
        let mut replies = (0..).map(|n| {
            let first = self.ask(&[b"PSUBSCRIBE", format!("{prefix}{n}:{}", "[a]".repeat(1_300)).as_bytes()]);
            if first == "*3" { (0..5).map(|_| self.line()).last().unwrap() } else { first }
        });
        replies.find(|reply| !reply.starts_with(':')).unwrap()
    }
}

/// A dump of 0.9 MB: a list of 300 compressed elements of 264,001 bytes.
fn dump() -> Vec<u8> {
    let packed = [&b"\x00x"[..], &b"\xe0\xff\x00".repeat(1_000)].concat();
    let length = |bytes: usize| [&[0x80][..], &u32::try_from(bytes).unwrap().to_be_bytes()].concat();
    let element = [vec![0xc3], length(packed.len()), length(1 + 264 * 1_000), packed].concat();
    let mut dump = [vec![1], length(300), element.repeat(300), vec![6, 0]].concat();
    dump.extend(Crc::<u64>::new(&CRC_64_REDIS).checksum(&dump).to_le_bytes());
    dump
}

/// The most that it has held, without the pages of its program.
fn peak_mib(node: &Node) -> usize {
    let status = fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let kib = |name| status.split_once(name).unwrap().1.split_whitespace().next().unwrap().parse::<usize>().unwrap();
    (kib("VmHWM:") - kib("RssFile:")) / 1024
}

#[tokio::test(flavor = "multi_thread")]
async fn gauges_tell_how_full_the_pools_of_the_configured_limit_are() {
    let cluster = start(1).await;
    let (node, size) = (&cluster.nodes[0], (MEMORY_MAX_MIB << 20) as f64 / 64.0);
    let gauge = async |name, pool| node.metric(&format!("outrigger_pool_{name}{{pool=\"{pool}\"}}")).await;
    let mut caller = Caller::of(node, 0);
    caller.subscribe_until_refused("p");
    until("they are counted", async || gauge("used", "subscriptions_bytes").await > Some(8.9 * size)).await;
    assert_eq!(
        (gauge("size", "clients_bytes").await, gauge("size", "computations").await),
        (Some(29.0 * size), Some(8.0))
    );
    drop(caller);
    until("all is given back", async || gauge("used", "clients_bytes").await == Some(0.0)).await;
}

/// Four refused `RESTORE`s took a node to 1.9 GiB, eight refused scripts to 1.3 GiB, and subscriptions every node to 1.1 GiB.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn clients_that_ask_for_too_much_leave_every_node_within_its_memory() {
    let cluster = start(3).await;
    let (nodes, dump) = (&cluster.nodes, dump());
    let writes: &[u8] = b"for i = 1, ARGV[2] do redis.call('SETRANGE', ARGV[1] .. i, 100000, 'x') end return 1";
    let strings: &[u8] = b"local all = {} for i = 1, 1e6 do all[i] = string.rep('x', 1e5) .. i end";
    std::thread::scope(|threads| {
        let subscribers = nodes.iter().map(|node| {
            threads.spawn(move || {
                let mut caller = Caller::of(node, 0);
                let refusal = caller.subscribe_until_refused(&node.name);
                assert!(refusal.starts_with("-BUSY") && refusal.contains("memory_max"), "{refusal}");
                caller
            })
        });
        let subscribers: Vec<_> = subscribers.collect();
        let clients = (0..8).map(|n| {
            let dump = &dump;
            threads.spawn(move || {
                let (mut caller, key) = (Caller::of(&nodes[0], n % 2), format!("k{n}."));
                let key = key.as_bytes();
                let too_large: [&[&[u8]]; 3] = [
                    &[b"EVAL", writes, b"0", key, b"10000"],
                    &[b"RESTORE", key, b"0", dump],
                    &[b"EVAL", strings, b"0"],
                ];
                for words in too_large {
                    let refusal = caller.ask(words);
                    assert!(refusal.starts_with('-') && refusal.contains("memory"), "{refusal}");
                }
                let reply = caller.ask(&[b"EVAL", writes, b"0", key, b"50"]);
                assert!(reply == ":1" || reply.starts_with("-BUSY"), "{reply}");
            })
        });
        for client in clients.collect::<Vec<_>>() {
            client.join().unwrap();
        }
        subscribers.into_iter().for_each(|subscriber| drop(subscriber.join().unwrap()));
    });
    let mut caller = Caller::of(&nodes[0], 0);
    until("a large write is taken again", async || caller.ask(&[b"EVAL", writes, b"0", b"last", b"150"]) == ":1").await;
    let peaks: Vec<_> = nodes.iter().map(peak_mib).collect();
    println!("peaks in MiB: {peaks:?}");
    assert!(peaks.iter().all(|peak| *peak < MEMORY_MAX_MIB), "{peaks:?}");
    assert_eq!(raw(&nodes[1], "SET k v\r\n"), "+OK\r\n");
}
