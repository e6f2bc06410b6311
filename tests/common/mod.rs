//! A cluster of real `serve` processes for black-box tests, on loopback or wherever they are put.

#![allow(
    dead_code,
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    reason = "each test file uses a part of it"
)]

use std::fs;
use std::io::Write as _;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use outrigger::client::{Builder, Client, Consistency, Error, Item};
pub(crate) use rustix::process::Signal;
use rustix::process::{Pid, kill_process};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Writes a file that only its owner may read, as a key has to be.
pub(crate) fn secret(path: &Path, text: &str) {
    let mut options = fs::File::options();
    let file = options.create(true).truncate(true).write(true).mode(0o600).open(path);
    file.unwrap().write_all(text.as_bytes()).unwrap();
}

/// A directory for sockets, whose paths are short: the system's limit is 107 bytes.
pub(crate) fn short_dir() -> tempfile::TempDir {
    tempfile::Builder::new().prefix("og").tempdir_in("/tmp").unwrap()
}

/// How long anything may take before a test calls it lost.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The variable that gives requests as long, on nodes whose configuration is not a test's.
pub(crate) const PATIENT: (&str, &str) = ("OUTRIGGER__TIMEOUTS__PROPOSE", "60s");

/// Waits for something that must not wait for a timeout: requests have [`TEST_TIMEOUT`] here, and the fetch of a shard has 30 seconds.
pub(crate) async fn before_any_timeout<T>(what: &str, work: impl Future<Output = T>) -> T {
    let within = Duration::from_secs(25);
    tokio::time::timeout(within, work).await.unwrap_or_else(|_| panic!("{what} waited for a timeout"))
}

/// What a client of a load rests after each answer. Without it every load takes all processors, from the nodes and from other tests.
pub(crate) const REST: Duration = Duration::from_millis(10);

/// One node's files and, while it runs, its process.
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) dir: PathBuf,
    pub(crate) peer: SocketAddr,
    pub(crate) admin_port: u16,
    /// The program and arguments that start the node's own command, which follows them; none: it is started itself.
    /// They have to end in `exec`, so that signals get to the node.
    pub(crate) launcher: Vec<String>,
    child: Option<Child>,
}

/// All nodes, in a directory that goes away with them.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) dir: tempfile::TempDir,
    port_claims: Vec<UnixDatagram>,
}

/// A port for peers or admins, and a claim that keeps all test programs from choosing it, even while its node is down. It lies below
/// the ports of `outrigger dev`, of the manual's examples and of outgoing connections: a node whose port is taken ends at once.
fn claim_port() -> (u16, UnixDatagram) {
    const FIRST: u32 = 1_100;
    const COUNT: u32 = 4_900;
    static TRIED: AtomicU32 = AtomicU32::new(0);
    let next = || {
        let offset = std::process::id().wrapping_mul(97).wrapping_add(TRIED.fetch_add(1, Ordering::Relaxed)) % COUNT;
        let port = u16::try_from(FIRST + offset).unwrap();
        let name = unix::net::SocketAddr::from_abstract_name(format!("outrigger-test-port-{port}")).unwrap();
        let claim = UnixDatagram::bind_addr(&name).ok()?;
        (UdpSocket::bind(("127.0.0.1", port)).is_ok() && TcpListener::bind(("127.0.0.1", port)).is_ok())
            .then_some((port, claim))
    };
    (0..COUNT).find_map(|_| next()).unwrap()
}

impl Cluster {
    /// Writes the files of `count` nodes on loopback; none runs yet.
    pub(crate) fn prepare(count: usize) -> Self {
        Self::prepare_voters(count, count)
    }

    /// Writes the files of `count` nodes on loopback, of which the first `voters` vote; none runs yet.
    pub(crate) fn prepare_voters(count: usize, voters: usize) -> Self {
        let (ports, claims): (Vec<_>, Vec<_>) = (0..2 * count).map(|_| claim_port()).unzip();
        let place = |pair: &[u16]| (SocketAddr::from(([127, 0, 0, 1], pair[0])), pair[1]);
        let mut cluster = Self::prepare_at(&ports.chunks(2).map(place).collect::<Vec<_>>(), voters);
        cluster.port_claims = claims;
        cluster
    }

    /// Writes the files of one node for each address for its peers and port for its admins.
    pub(crate) fn prepare_at(places: &[(SocketAddr, u16)], voters: usize) -> Self {
        let dir = short_dir();
        secret(&dir.path().join("cluster.key"), "0123456789abcdef0123456789abcdef\n");
        let node = |(n, place): (usize, &(SocketAddr, u16))| Node {
            name: format!("n{n}"),
            dir: dir.path().join(format!("n{n}")),
            peer: place.0,
            admin_port: place.1,
            launcher: Vec::new(),
            child: None,
        };
        let nodes: Vec<Node> = places.iter().enumerate().map(node).collect();
        let quoted = |texts: Vec<String>| texts.iter().map(|t| format!("{t:?}")).collect::<Vec<_>>().join(", ");
        let names = quoted(nodes.iter().take(voters).map(|node| node.name.clone()).collect());
        let seeds = quoted(nodes.iter().take(voters).map(|node| node.peer.to_string()).collect());
        for node in &nodes {
            fs::create_dir_all(&node.dir).unwrap();
            let Node { name, dir: home, peer, admin_port, .. } = node;
            let config = format!(
                r#"[node]
name = "{name}"
data_dir = "{home}/data"
[socket]
path = "{home}/s"
[peer]
listen = "{peer}"
seeds = [{seeds}]
[cluster]
id = "test"
voters = [{names}]
key_file = "{key}"
[admin]
listen = "127.0.0.1:{admin_port}"
[timeouts]
propose = "{patience}s"
"#,
                patience = TEST_TIMEOUT.as_secs(),
                home = home.display(),
                key = dir.path().join("cluster.key").display(),
            );
            fs::write(home.join("outrigger.toml"), config).unwrap();
        }
        Self { nodes, dir, port_claims: Vec::new() }
    }

    /// Starts `count` nodes and waits until every one is ready.
    pub(crate) async fn start(count: usize) -> Self {
        Self::start_with(count, "").await
    }

    /// The same, with these sections at the end of each node's configuration.
    pub(crate) async fn start_with(count: usize, sections: &str) -> Self {
        let mut cluster = Self::prepare(count);
        cluster.nodes.iter().for_each(|node| node.configure(sections));
        start_all(&mut cluster.nodes).await;
        cluster
    }
}

/// Starts all before it waits for any: none gets ready without a quorum.
pub(crate) async fn start_all(nodes: &mut [Node]) {
    nodes.iter_mut().for_each(Node::start);
    for node in nodes {
        node.ready().await;
    }
}

impl Node {
    pub(crate) fn socket(&self) -> PathBuf {
        self.dir.join("s")
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    pub(crate) fn config(&self) -> PathBuf {
        self.dir.join("outrigger.toml")
    }

    /// Adds sections to its configuration.
    pub(crate) fn configure(&self, sections: &str) {
        fs::write(self.config(), fs::read_to_string(self.config()).unwrap() + sections).unwrap();
    }

    /// Replaces a part of its configuration, which has to be there.
    pub(crate) fn reconfigure(&self, part: &str, by: &str) {
        let config = fs::read_to_string(self.config()).unwrap();
        assert!(config.contains(part), "{config:?} lacks {part:?}");
        fs::write(self.config(), config.replace(part, by)).unwrap();
    }

    /// For tests of what happens when a request's time is over.
    pub(crate) fn time_out_after(&self, timeout: Duration) {
        let line = |timeout: Duration| format!("propose = \"{}s\"", timeout.as_secs());
        self.reconfigure(&line(TEST_TIMEOUT), &line(timeout));
    }

    /// Starts the process; its log goes to `log` in its directory.
    pub(crate) fn start(&mut self) {
        let log = fs::OpenOptions::new().create(true).append(true).open(self.dir.join("log")).unwrap();
        let program = env!("CARGO_BIN_EXE_outrigger");
        let mut command = match &*self.launcher {
            [] => Command::new(program),
            [launcher, arguments @ ..] => {
                let mut command = Command::new(launcher);
                command.args(arguments).arg(program);
                command
            }
        };
        command.arg("serve").arg("--config").arg(self.config());
        // On two cores a node would take one, and its tasks would never run side by side.
        command.env("TOKIO_WORKER_THREADS", std::env::var_os("TOKIO_WORKER_THREADS").unwrap_or("2".into()));
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.child = Some(command.spawn().unwrap());
    }

    pub(crate) async fn start_ready(&mut self) {
        self.start();
        self.ready().await;
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.as_ref().unwrap().id()
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.dir.join("log")).unwrap_or_default()
    }

    /// What every node of the cluster logged: one may wait for another that has ended.
    fn logs(&self) -> String {
        let mut homes: Vec<_> =
            fs::read_dir(self.dir.parent().unwrap()).unwrap().map(|home| home.unwrap().path()).collect();
        homes.sort();
        let logs = homes.iter().filter_map(|home| Some((home, fs::read_to_string(home.join("log")).ok()?)));
        logs.map(|(home, log)| format!("{}:\n{log}\n", home.display())).collect()
    }

    /// SIGKILL: no goodbye, no flush.
    pub(crate) fn kill(&mut self) {
        let mut child = self.child.take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// SIGTERM; returns how it exited.
    pub(crate) fn terminate(&mut self) -> std::process::ExitStatus {
        self.signal(Signal::TERM);
        self.wait()
    }

    /// It has ended, and no client held it up.
    #[track_caller]
    pub(crate) fn assert_drained(&self, ended: std::process::ExitStatus) {
        let log = self.log();
        let gave_up =
            ["requests in flight did not end in time", "not drained within"].iter().any(|words| log.contains(words));
        assert!(ended.success() && !gave_up, "{} ended with {ended}:\n{log}", self.name);
    }

    /// SIGSTOP; returns once every thread has stopped.
    pub(crate) async fn stop(&self) {
        self.signal(Signal::STOP);
        let threads = PathBuf::from(format!("/proc/{}/task", self.pid()));
        let is_stopped =
            |thread: PathBuf| fs::read_to_string(thread.join("stat")).is_ok_and(|stat| stat.contains(") T "));
        let all = async || fs::read_dir(&threads).unwrap().all(|thread| is_stopped(thread.unwrap().path()));
        until(&format!("{} stands still", self.name), all).await;
    }

    /// Waits for the process to end.
    pub(crate) fn wait(&mut self) -> std::process::ExitStatus {
        self.child.take().unwrap().wait().unwrap()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        send(self.child.as_ref().unwrap(), signal);
    }

    /// Waits until `/readyz` says so.
    pub(crate) async fn ready(&mut self) {
        let until = Instant::now() + TEST_TIMEOUT;
        while !self.is_ready().await {
            if let Some(status) = self.child.as_mut().and_then(|child| child.try_wait().unwrap()) {
                panic!("{} ended with {status}:\n{}", self.name, self.log());
            }
            assert!(Instant::now() < until, "{} never got ready:\n{}", self.name, self.logs());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub(crate) async fn is_ready(&self) -> bool {
        self.admin("/readyz").await.is_some_and(|answer| answer.starts_with("HTTP/1.1 200"))
    }

    /// The whole answer of the admin port.
    pub(crate) async fn admin(&self, path: &str) -> Option<String> {
        admin(self.admin_port, path).await
    }

    pub(crate) async fn metric(&self, name: &str) -> Option<f64> {
        metric(self.admin_port, name).await
    }

    /// Whether any series that begins so is other than 0.
    pub(crate) async fn has_counted(&self, series: &str) -> bool {
        self.admin("/metrics").await.unwrap().lines().any(|line| line.starts_with(series) && !line.ends_with(" 0"))
    }

    pub(crate) fn shard(&self, org: &str, namespace: &str) -> Builder {
        Client::builder(self.socket()).shard(org, namespace).unwrap()
    }

    pub(crate) fn client(&self) -> Client {
        Client::builder(self.socket()).build()
    }

    /// Reads this node's own copy. Its writes would be local ones.
    pub(crate) fn local_reader(&self) -> Client {
        Client::builder(self.socket()).consistency(Consistency::Local).build()
    }

    pub(crate) fn quorum_reader(&self) -> Client {
        Client::builder(self.socket()).consistency(Consistency::Quorum).build()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // It may have ended by itself.
            let _ = child.kill();
            let _ = child.wait();
        }
        // Its directory is about to go.
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<_> = log.lines().collect();
            eprintln!("--- the end of {}'s log\n{}", self.name, lines[lines.len().saturating_sub(30)..].join("\n"));
        }
    }
}

pub(crate) fn send(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).unwrap();
}

/// The whole answer of the admin port with this number.
pub(crate) async fn admin(port: u16, path: &str) -> Option<String> {
    let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.ok()?;
    let request = format!("GET {path} HTTP/1.1\r\nhost: o\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.ok()?;
    Some(answer)
}

/// What `/metrics` says there of one series.
pub(crate) async fn metric(port: u16, name: &str) -> Option<f64> {
    admin(port, "/metrics").await?.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// Looks again and again until it is so; false where it never was.
pub(crate) async fn within(limit: Duration, mut is: impl AsyncFnMut() -> bool) -> bool {
    let waited = tokio::time::timeout(limit, async {
        while !is().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    waited.await.is_ok()
}

/// Looks again and again until it is so.
pub(crate) async fn until(what: &str, is: impl AsyncFnMut() -> bool) {
    assert!(within(TEST_TIMEOUT, is).await, "never came true: {what}");
}

/// Asks again and again until there is an answer.
pub(crate) async fn eventually<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let mut found = None;
    until(what, async || {
        found = ask().await;
        found.is_some()
    })
    .await;
    found.unwrap()
}

/// All of a list that comes as one stream, with the values.
pub(crate) async fn items(client: &Client, prefix: &str) -> Result<Vec<Item>, Error> {
    let (mut listing, mut items) = (client.list(prefix, false).await?, Vec::new());
    while let Some(item) = listing.next().await? {
        items.push(item);
    }
    Ok(items)
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

pub(crate) fn read_only(file: &Path) -> rusqlite::Connection {
    rusqlite::Connection::open_with_flags(file, rusqlite::OpenFlags::SQLITE_OPEN_READ_ONLY).unwrap()
}

/// The rows of a shard file, read as any SQLite program would.
pub(crate) fn rows_of(file: &Path) -> Vec<(String, Vec<u8>, i64)> {
    let connection = read_only(file);
    let mut statement = connection.prepare("SELECT key, value, upd FROM kv ORDER BY key").unwrap();
    let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?))).unwrap();
    rows.map(Result::unwrap).collect()
}
