//! Validates the raw values from file, environment and flags, and builds a [`Config`] from them. The defaults and ranges are here.
//! Throughout, `want` describes the valid values for an error message, and a `Layers` method's `path` is a key such as `node.name`.
//!
//! `Layers` holds the raw values. Its getters take a key, then the default, then the range or the maximum. An `origin` here is the place
//! where a value was set. The `pub(super)` functions other than `validate` read the settings that are not part of `Config`.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;

use super::layers::Environment;
use super::layers::{Layers, Raw, SourcedValue, shortened};
use super::render::size;
use super::{
    AdminConfig, ClusterConfig, Config, ConfigError, Durability, Identity, NodeConfig, PeerConfig, REPLIES_BYTES_LIMIT,
    SEEDS_MAX, SOCKET_PATH_BYTES_MAX, SocketConfig, StoreConfig, TimeoutConfig,
};
use crate::api::access::{RULE_ITEMS_MAX, Rule, ShardPattern, demands_tokens, may_listen};
use crate::backup::{BackupConfig, Location, Repository, location_typo};
use crate::cluster::hello::CLUSTER_ID_BYTES_MAX;
use crate::cluster::membership::VOTERS_MAX;
use crate::memory::MemoryBounds;
use crate::replication::outbox::{OUTBOX_BYTES_LIMIT, OUTBOX_ENTRIES_LIMIT};
use crate::text::{looks_secret, redacted};
use crate::transport::port_identity::PortTlsPaths;
use crate::types::{KEY_BYTES_LIMIT, NodeId, VALUE_BYTES_LIMIT};

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
/// Effectively unlimited.
const SCRUB_RATE_MAX: usize = 1 << 30;
const CACHE_BYTES_LIMIT: usize = 64 << 30;
/// What `1year` is read as: 365.25 days.
const YEAR: Duration = Duration::from_secs(31_557_600);

/// `pod_ip` is the environment's `POD_IP`. `memory` supplies the defaults that depend on the memory limit.
pub(super) fn validate(layers: &Layers, pod_ip: Option<&str>, memory: &MemoryBounds) -> Result<Config, ConfigError> {
    let want = "1 to 128 of A-Z a-z 0-9 . _ @ -, a letter or digit first";
    let node = NodeConfig {
        name: layers.parsed("node.name", "node", want, |text| NodeId::parse(text).ok())?,
        data_dir: layers.path("node.data_dir", "./outrigger-data")?,
    };
    let seeds = seeds(layers)?;
    let has_seeds = !seeds.is_empty();
    let cluster = cluster(layers, &node.name, has_seeds)?;
    Ok(Config {
        peer: peer(layers, pod_ip, seeds, cluster.voters.len() == 1 && !has_seeds)?,
        socket: socket(layers, memory)?,
        access: super::access::rules(layers)?,
        limits: super::access::limits(layers)?,
        admin: AdminConfig { listen: layers.listen("admin.listen", "127.0.0.1:9464")? },
        store: StoreConfig {
            idle_evict_after: layers.duration("store.idle_evict_after", "10m", MILLISECOND..=YEAR)?,
            cache_size: layers.size("store.cache_size", &size(memory.cache), CACHE_BYTES_LIMIT)?,
            unused_drop_after: layers.duration("store.unused_drop_after", "1h", SECOND..=YEAR)?,
            tombstone_grace: layers.duration("store.tombstone_grace", "1h", 100 * MILLISECOND..=YEAR)?,
            scrub_every: layers.duration("store.scrub_every", "7d", Duration::ZERO..=YEAR)?,
            scrub_rate: layers.size("store.scrub_rate", "4MiB", SCRUB_RATE_MAX)?,
            durability: layers.parsed("store.durability", "fsync", "\"fsync\" or \"os\"", |text| match text {
                "fsync" => Some(Durability::Fsync),
                "os" => Some(Durability::Os),
                _ => None,
            })?,
            value_size_max: layers.size("store.value_size_max", &size(memory.value()), VALUE_BYTES_LIMIT)?,
            key_size_max: layers.size("store.key_size_max", "16KiB", KEY_BYTES_LIMIT)?,
            outbox_entries_max: layers.count("store.outbox_entries_max", 10_000, OUTBOX_ENTRIES_LIMIT)?,
            outbox_size_max: layers.size("store.outbox_size_max", &size(memory.outbox), OUTBOX_BYTES_LIMIT)?,
        },
        timeouts: TimeoutConfig { propose: layers.duration("timeouts.propose", "2s", MILLISECOND..=MINUTE)? },
        node,
        cluster,
    })
}

pub(super) fn optional_size(layers: &Layers, key: &str, bytes_min: u64) -> Result<Option<u64>, ConfigError> {
    let want = format!("a size of at least {}, as in \"1GiB\"", size(bytes_min as usize));
    let text = layers.scalar(key, String::new(), &want)?;
    if text.is_empty() {
        return Ok(None);
    }
    let bytes = text.parse::<ByteSize>().ok().map(|size| size.as_u64()).filter(|bytes| *bytes >= bytes_min);
    bytes.map(Some).ok_or_else(|| layers.invalid_value(key, &want))
}

/// The chart names its `emptyDir`'s limit in a variable that older images ignore.
pub(super) fn disk_max(layers: &Layers, environment: &Environment) -> Result<Option<u64>, ConfigError> {
    const VARIABLE: &str = "OUTRIGGER_EMPTY_DIR_LIMIT";
    const BYTES_MIN: u64 = 16 * 1024 * 1024;
    let parse = |text: &str| {
        text.parse::<ByteSize>().map(|size| size.as_u64()).map_err(|_| ConfigError::Invalid {
            key: "node.disk_max".to_owned(),
            origin: format!("environment variable {VARIABLE}"),
            got: format!("{text:?}"),
            want: "a size, as in \"1Gi\"".to_owned(),
        })
    };
    // To Kubernetes a limit of zero is none.
    let of_pod = environment.get(VARIABLE).map(parse).transpose()?.filter(|bytes| *bytes > 0);
    Ok(optional_size(layers, "node.disk_max", BYTES_MIN)?.into_iter().chain(of_pod).min())
}

pub(super) fn shard_patterns(layers: &Layers, key: &'static str) -> Result<Vec<ShardPattern>, ConfigError> {
    let patterns =
        layers.list(key, RULE_ITEMS_MAX)?.iter().map(|text| ShardPattern::parse(text)).collect::<Option<_>>();
    patterns
        .ok_or_else(|| layers.invalid_value(key, "org/namespace in each entry, as in \"acme/limits\" or \"*/limits*\""))
}

/// The TCP address for clients, if there is one. Any other than loopback needs access rules with tokens, or `socket.open`.
pub(super) fn port(layers: &Layers, rules: &[Rule]) -> Result<Option<SocketAddr>, ConfigError> {
    let want = "IP:port, as in \"127.0.0.1:6379\", or \"\" for none";
    let address = layers.optional("socket.listen", want, |text| text.parse().ok())?;
    if address.is_some_and(|address| !may_listen(rules, address)) && !layers.boolean("socket.open")? {
        let want =
            "a loopback address such as 127.0.0.1; any other takes rules of [access] with tokens, and none for anyone";
        return Err(layers.invalid_value("socket.listen", want));
    }
    Ok(address)
}

/// `port`, which on the machine's own network needs tokens even on loopback: every process of the machine reaches it there.
pub(super) fn port_in(
    environment: &Environment,
    layers: &Layers,
    rules: &[Rule],
) -> Result<Option<SocketAddr>, ConfigError> {
    let address = port(layers, rules)?;
    if address.is_some()
        && environment.is_on_host_network()
        && !demands_tokens(rules)
        && !layers.boolean("socket.open")?
    {
        let want = "none in a pod with hostNetwork, where it is open to the whole machine; remove hostNetwork, or give rules of \
            [access] with tokens, and none for anyone";
        return Err(layers.invalid_value("socket.listen", want));
    }
    Ok(address)
}

/// Whether the TCP port for clients also serves a page for web browsers.
pub(super) fn browser(layers: &Layers, rules: &[Rule]) -> Result<bool, ConfigError> {
    let is_on = layers.boolean("socket.browser")?;
    if is_on && port(layers, rules)?.is_none() {
        let want = "socket.listen beside it, as in \"127.0.0.1:6379\": the page is served on that port";
        return Err(layers.invalid_value("socket.browser", want));
    }
    Ok(is_on)
}

/// The TLS certificate and key of the TCP port for clients, if it has them.
pub(super) fn port_identity(layers: &Layers, rules: &[Rule]) -> Result<Option<PortTlsPaths>, ConfigError> {
    let (cert, key) = ("socket.tls.cert", "socket.tls.key");
    match (layers.get(cert).is_some(), layers.get(key).is_some()) {
        (false, false) => Ok(None),
        (true, false) => Err(layers.invalid_value(cert, "socket.tls.key beside it")),
        (false, true) => Err(layers.invalid_value(key, "socket.tls.cert beside it")),
        _ if port(layers, rules)?.is_none() => {
            Err(layers.invalid_value(cert, "socket.listen beside it: TLS is for the TCP port"))
        }
        _ => Ok(Some(PortTlsPaths { cert: layers.key_path(cert)?, key: layers.key_path(key)? })),
    }
}

pub(super) fn connections_max(layers: &Layers) -> Result<Option<usize>, ConfigError> {
    const KEY: &str = "socket.connections_max";
    const LIMIT: usize = 1_000_000;
    let want = format!("a number from 1 to {LIMIT}, as in 10000");
    let text = layers.scalar(KEY, String::new(), &want)?;
    let count = || text.parse().ok().filter(|count| (1..=LIMIT).contains(count));
    (!text.is_empty()).then(|| count().ok_or_else(|| layers.invalid_value(KEY, &want))).transpose()
}

pub(super) fn org_metrics_max(layers: &Layers) -> Result<usize, ConfigError> {
    /// Each org adds two series to every scrape.
    const ORGS_MAX: usize = 1000;
    layers.count("admin.org_metrics_max", 0, ORGS_MAX)
}

pub(super) fn backup(layers: &Layers) -> Result<Option<BackupConfig>, ConfigError> {
    let to = layers.optional("backup.to", Location::EXPECTED_FORMAT, Location::parse)?;
    let every = layers.duration("backup.every", "1h", SECOND..=YEAR)?;
    let keep = layers.duration("backup.keep", "30d", SECOND..=100 * YEAR)?;
    let key_file = layers.get("backup.key_file").map(|_| layers.key_path("backup.key_file")).transpose()?;
    let restore_if_new = layers.boolean("backup.restore_if_new")?;
    if restore_if_new && to.is_none() {
        return Err(layers.invalid_value("backup.restore_if_new", "backup.to beside it, to restore from"));
    }
    let verify_every = layers.duration("backup.verify_every", "1d", SECOND..=YEAR)?;
    let instance_credentials = layers.boolean("backup.instance_credentials")?;
    let Some(to) = to else { return Ok(None) };
    check_backup_location(layers, &to)?;
    if keep < every {
        let every = humantime::format_duration(every);
        let want = format!("at least backup.every, which is {every}; m means minutes, and six months are \"180d\"");
        return Err(layers.invalid_value("backup.keep", &want));
    }
    Ok(Some(BackupConfig { to, every, keep, key_file, restore_if_new, verify_every, instance_credentials }))
}

/// Refuses a location that would hardly outlive this machine, or that looks like a typo.
fn check_backup_location(layers: &Layers, to: &Location) -> Result<(), ConfigError> {
    let wrong = |want| Err(layers.invalid_value("backup.to", want));
    // Check the text as it was given. The parser cannot fail here, so it needs no default and no `want`.
    if let Some(want) = layers.parsed("backup.to", "", "", |text| Some(location_typo(text)))? {
        return wrong(want);
    }
    // A directory that has backups already stays in use.
    let path = match to {
        Location::Directory(path) if !Repository::is_repository_dir(path) => path,
        _ => return Ok(()),
    };
    if !["/", ".", ".."].iter().any(|start| path.starts_with(start)) {
        return wrong(
            "s3://bucket/prefix or the like, file:///path with three slashes, or a path that begins with / or ./",
        );
    }
    let [path, data] = [path, &layers.path("node.data_dir", "./outrigger-data")?].map(std::path::absolute);
    match (path, data) {
        (Ok(path), Ok(data)) if path.strip_prefix(&data).is_ok_and(|rest| !rest.starts_with("..")) => {
            wrong("a place outside node.data_dir, which backups are to outlive")
        }
        _ => Ok(()),
    }
}

fn socket(layers: &Layers, memory: &MemoryBounds) -> Result<SocketConfig, ConfigError> {
    let path = layers.path("socket.path", "./outrigger.sock")?;
    if ["tcp:", "redis:", "rediss:"].iter().any(|scheme| path.starts_with(scheme)) {
        return Err(layers.invalid_value("socket.path", "a file's path; the TCP port is socket.listen"));
    }
    let bytes = path.as_os_str().len();
    if bytes > SOCKET_PATH_BYTES_MAX {
        let want =
            format!("a path of at most {SOCKET_PATH_BYTES_MAX} bytes, the system's limit for sockets, not {bytes}");
        return Err(layers.invalid_value("socket.path", &want));
    }
    let mode = layers.parsed("socket.mode", "0660", "an octal file mode in quotes, \"0000\" to \"0777\"", |text| {
        let digits = text.strip_prefix("0o").unwrap_or(text);
        let octal = (1..=4).contains(&digits.len()) && digits.bytes().all(|b| (b'0'..=b'7').contains(&b));
        u32::from_str_radix(digits, 8).ok().filter(|mode| octal && *mode <= 0o777)
    })?;
    Ok(SocketConfig {
        path,
        mode,
        replies_size_max: layers.size(
            "socket.replies_size_max",
            &size(memory.connection_unread_replies),
            REPLIES_BYTES_LIMIT,
        )?,
        replies_total_size_max: layers.size(
            "socket.replies_total_size_max",
            &size(memory.unread_replies),
            REPLIES_BYTES_LIMIT,
        )?,
    })
}

/// `alone` says that the node has no peers, so that its address need not be one that others can dial.
fn peer(layers: &Layers, pod_ip: Option<&str>, seeds: Vec<String>, alone: bool) -> Result<PeerConfig, ConfigError> {
    let listen = layers.listen("peer.listen", "0.0.0.0:7117")?;
    let advertise = match layers.get("peer.advertise") {
        Some(_) => layers.parsed("peer.advertise", "", "host:port, an address that peers can dial", |text| {
            let dialable = text.parse::<SocketAddr>().map_or(true, |addr| !addr.ip().is_unspecified());
            (is_host_port(text) && dialable).then(|| text.to_owned())
        })?,
        None if alone || !listen.ip().is_unspecified() => listen.to_string(),
        None => advertise_pod(layers, listen, pod_ip)?,
    };
    Ok(PeerConfig { listen, advertise, seeds })
}

fn seeds(layers: &Layers) -> Result<Vec<String>, ConfigError> {
    let seeds = layers.list("peer.seeds", SEEDS_MAX)?;
    if let Some(bad) = seeds.iter().find(|seed| !is_host_port(seed)) {
        let bad = shortened(format!("{:?}", redacted(bad)));
        return Err(layers.invalid_value("peer.seeds", &format!("host:port in each entry, which {bad} is not")));
    }
    Ok(seeds)
}

/// A wildcard listen address does not say where peers can reach this node. The pod's IP from Kubernetes may.
fn advertise_pod(layers: &Layers, listen: SocketAddr, pod_ip: Option<&str>) -> Result<String, ConfigError> {
    let Some(pod_ip) = pod_ip else {
        let want = format!(
            "host:port that peers can dial (or POD_IP in the environment), as peer.listen = \"{listen}\" is every address"
        );
        return Err(layers.invalid_value("peer.advertise", &want));
    };
    let ip = pod_ip.parse::<IpAddr>().ok().filter(|ip| !ip.is_unspecified());
    let ip = ip.ok_or_else(|| ConfigError::Invalid {
        key: "peer.advertise".to_owned(),
        origin: "environment variable POD_IP".to_owned(),
        got: Raw::Text(pod_ip.to_owned()).shown(),
        want: "the pod's IP address".to_owned(),
    })?;
    if listen.is_ipv4() && ip.to_canonical().is_ipv6() {
        let want =
            format!("\"[::]:{}\", as POD_IP is an IPv6 address, which {listen} does not listen on", listen.port());
        return Err(layers.invalid_value("peer.listen", &want));
    }
    Ok(SocketAddr::new(ip, listen.port()).to_string())
}

fn cluster(layers: &Layers, me: &NodeId, has_seeds: bool) -> Result<ClusterConfig, ConfigError> {
    let want = format!("1 to {CLUSTER_ID_BYTES_MAX} bytes without control characters");
    let id = layers.parsed("cluster.id", "default", &want, |text| {
        let fits = (1..=CLUSTER_ID_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control);
        fits.then(|| text.to_owned())
    })?;
    let voters = voters(layers, me, has_seeds)?;
    let identity = identity(layers)?;
    if (voters.len() > 1 || has_seeds) && identity.is_none() {
        return Err(ConfigError::Invalid {
            key: "cluster.key_file".to_owned(),
            origin: "configuration".to_owned(),
            got: "neither it nor cluster.tls".to_owned(),
            want: "one of them, as the nodes of a cluster have to prove to each other who they are".to_owned(),
        });
    }
    Ok(ClusterConfig {
        id,
        voters,
        replication_factor: replication_factor(layers)?,
        identity,
        max_skew: layers.duration("cluster.max_skew", "10s", MILLISECOND..=60 * MINUTE)?,
        ceiling_lead: layers.duration("cluster.ceiling_lead", "500ms", MILLISECOND..=MINUTE)?,
    })
}

/// The founding voters. Without seeds, the list defaults to this node, and must include it.
fn voters(layers: &Layers, me: &NodeId, has_seeds: bool) -> Result<Vec<NodeId>, ConfigError> {
    let mut voters: Vec<NodeId> = Vec::new();
    for name in layers.list("cluster.voters", VOTERS_MAX)? {
        let voter = NodeId::parse(&name).map_err(|_| {
            let bad = shortened(format!("{:?}", redacted(&name)));
            layers
                .invalid_value("cluster.voters", &format!("node names (letters, digits, . _ @ -), which {bad} is not"))
        })?;
        if voters.contains(&voter) {
            return Err(layers.invalid_value("cluster.voters", &format!("each name once, and {voter} stands twice")));
        }
        voters.push(voter);
    }
    if voters.is_empty() && !has_seeds {
        voters.push(me.clone());
    }
    if !voters.contains(me) && !has_seeds {
        let origin = layers.get("node.name").map_or("default", |placed| placed.origin.as_str());
        return Err(ConfigError::Invalid {
            key: "node.name".to_owned(),
            origin: origin.to_owned(),
            got: format!("\"{me}\""),
            want: format!("one of cluster.voters = {voters:?}, or peer.seeds to join them by without a vote"),
        });
    }
    Ok(voters)
}

fn replication_factor(layers: &Layers) -> Result<Option<usize>, ConfigError> {
    let factor = layers.count("cluster.replication_factor", 0, VOTERS_MAX).map_err(|_| {
        let want = format!("a number of voters from 1 to {VOTERS_MAX}, as in 3, or 0 for all of them");
        layers.invalid_value("cluster.replication_factor", &want)
    })?;
    Ok(Some(factor).filter(|factor| *factor > 0))
}

/// How nodes authenticate each other: by a shared key file, or by certificates.
fn identity(layers: &Layers) -> Result<Option<Identity>, ConfigError> {
    const TLS: [&str; 3] = ["cluster.tls.ca", "cluster.tls.cert", "cluster.tls.key"];
    let (here, missing): (Vec<&str>, Vec<&str>) = TLS.iter().partition(|path| layers.get(path).is_some());
    let key_file = layers.get("cluster.key_file").map(|_| layers.key_path("cluster.key_file")).transpose()?;
    match (key_file, here.len()) {
        (Some(_), 1..) => Err(layers.invalid_value("cluster.key_file", "either it or cluster.tls, not both")),
        (Some(file), _) => Ok(Some(Identity::KeyFile(file))),
        (None, 0) => Ok(None),
        (None, 3) => Ok(Some(Identity::Pem {
            ca: layers.key_path("cluster.tls.ca")?,
            cert: layers.key_path("cluster.tls.cert")?,
            key: layers.key_path("cluster.tls.key")?,
        })),
        (None, _) => Err(ConfigError::Invalid {
            key: "cluster.tls".to_owned(),
            origin: here.first().and_then(|path| layers.get(path)).map_or_else(String::new, |p| p.origin.clone()),
            got: here.join(" and "),
            want: format!("ca, cert and key, so {} too", missing.join(" and ")),
        }),
    }
}

fn is_host_port(text: &str) -> bool {
    if let Ok(addr) = text.parse::<SocketAddr>() {
        return addr.port() != 0;
    }
    text.rsplit_once(':').is_some_and(|(host, port)| {
        let label = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
        let digits = !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit());
        // 253 is the longest DNS name.
        (1..=253).contains(&host.len()) && host.chars().all(label) && digits && port.parse::<u16>().is_ok_and(|n| n > 0)
    })
}

impl Layers {
    fn path(&self, path: &str, default: &str) -> Result<PathBuf, ConfigError> {
        self.parsed(path, default, "a path", |text| {
            (!text.is_empty() && !text.contains('\0')).then(|| PathBuf::from(text))
        })
    }

    /// The path of a file with a key or a certificate.
    fn key_path(&self, key: &str) -> Result<PathBuf, ConfigError> {
        let path = self.path(key, "")?;
        if looks_secret(&path.to_string_lossy()) && !path.exists() {
            return Err(self.invalid_value(key, "the path of a file, not its contents"));
        }
        Ok(path)
    }

    fn listen(&self, path: &str, default: &str) -> Result<SocketAddr, ConfigError> {
        self.parsed(path, default, "IP:port to listen on, as in \"0.0.0.0:7117\" or \"[::]:7117\"", |text| {
            text.parse().ok()
        })
    }

    fn duration(&self, path: &str, default: &str, range: RangeInclusive<Duration>) -> Result<Duration, ConfigError> {
        let shown = |duration: &Duration| humantime::format_duration(*duration).to_string();
        let want = format!("a duration from {} to {}, as in \"{default}\"", shown(range.start()), shown(range.end()));
        self.parsed(path, default, &want, |text| {
            humantime::parse_duration(text).ok().filter(|duration| range.contains(duration))
        })
    }

    fn count(&self, path: &str, default: usize, max: usize) -> Result<usize, ConfigError> {
        let want = format!("a number from 0 to {max}, as in {default}");
        let count = self.scalar(path, default, &want)?;
        if count <= max { Ok(count) } else { Err(self.invalid_value(path, &want)) }
    }

    fn size(&self, path: &str, default: &str, max: usize) -> Result<usize, ConfigError> {
        let want = format!("a size from 1B to {}, as in \"{default}\"", size(max));
        let text = self.scalar(path, default.to_owned(), &want)?;
        let bytes = text.parse::<ByteSize>().ok().and_then(|size| usize::try_from(size.as_u64()).ok());
        bytes.filter(|bytes| (1..=max).contains(bytes)).ok_or_else(|| self.invalid_value(path, &want))
    }

    fn list(&self, path: &str, max: usize) -> Result<Vec<String>, ConfigError> {
        match self.get(path) {
            None => Ok(Vec::new()),
            Some(SourcedValue { raw: Raw::List(items), .. }) if items.len() <= max => Ok(items.clone()),
            Some(_) => Err(self.invalid_value(path, &format!("a list of at most {max} texts"))),
        }
    }
}
