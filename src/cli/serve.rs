//! `outrigger serve`: its flags, which set keys of the configuration.

use std::path::PathBuf;

use clap::Args;
use outrigger::config::{ConfigError, Environment, Overrides, Setup};
use tokio::sync::oneshot;

/// Run one node, until SIGTERM or SIGINT
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger serve                                one node, in ./outrigger-data
  outrigger serve --config /etc/outrigger.toml   configured by that file

  # the environment overrides the file, and flags override both
  OUTRIGGER__NODE__NAME=b outrigger serve --config /etc/outrigger.toml

  # one of three nodes, configured only by flags
  outrigger serve --name a --voter a,b,c --key-file cluster.key \\
      --listen 10.0.0.7:7117 --seed 10.0.0.8:7117,10.0.0.9:7117

config/outrigger.toml in the sources shows every key;
`outrigger check-config FILE` prints the effective configuration.")]
pub(crate) struct Serve {
    /// The configuration file, TOML
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// This node's name, unique in the cluster [default: node]
    #[arg(long)]
    name: Option<String>,
    /// Where to keep data [default: ./outrigger-data]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// A TCP address for clients, in addition to the socket, such as 127.0.0.1:6379 [default: none]
    #[arg(long, value_name = "IP:PORT")]
    socket_listen: Option<String>,
    /// The UDP address on which to listen for peers [default: 0.0.0.0:7117]
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<String>,
    /// The address that peers connect to, if it differs from --listen
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// A peer to find the others through; may be given several times
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    seed: Vec<String>,
    /// The name of a founding voter, including this node; may be given several times [default: this node alone]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    voter: Vec<String>,
    /// How many voters replicate each shard at first; 0 for all of them [default: 0]
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    replication_factor: Option<String>,
    /// The file with the secret that all nodes share
    #[arg(long, value_name = "FILE")]
    key_file: Option<String>,
    /// The cluster's id; nodes of different clusters refuse each other [default: default]
    #[arg(long, value_name = "ID")]
    cluster_id: Option<String>,
    /// The TCP address for metrics, probes and the status page [default: 127.0.0.1:9464]
    #[arg(long, value_name = "IP:PORT")]
    admin: Option<String>,
    /// Stop when standard input ends, as it does when the process that holds its other end dies
    #[arg(long, hide = true)]
    pub(super) exit_with_parent: bool,
}

impl Serve {
    /// Loads the configuration from the file, the environment and these flags. `socket` is the socket path from the global options.
    pub(super) fn configuration(&self, socket: Option<String>) -> Result<Setup, ConfigError> {
        let flags = Overrides::default()
            .text("node.name", self.name.clone())
            .text("node.data_dir", self.data_dir.clone())
            .text("socket.path", socket)
            .text("socket.listen", self.socket_listen.clone())
            .text("peer.listen", self.listen.clone())
            .text("peer.advertise", self.advertise.clone())
            .list("peer.seeds", self.seed.clone())
            .text("cluster.id", self.cluster_id.clone())
            .list("cluster.voters", self.voter.clone())
            .text("cluster.replication_factor", self.replication_factor.clone())
            .text("cluster.key_file", self.key_file.clone())
            .text("admin.listen", self.admin.clone());
        Setup::load(self.config.as_deref(), &Environment::of_process(), flags)
    }
}

/// Implements `--exit-with-parent`. Returns when standard input ends, as it does when the parent that holds the pipe dies. Never returns
/// unless `watch` is set.
pub(crate) async fn parent_gone(watch: bool) {
    if !watch {
        return std::future::pending().await;
    }
    let (gone, heard) = oneshot::channel();
    // Use a separate thread: a pending read on one of the runtime's threads would keep the process from exiting.
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
        let _ = gone.send(());
    });
    let _ = heard.await;
}

/// Warns whenever the memory limit falls below what the node was started with, as when a pod is resized in place.
pub(crate) async fn watch_memory_limit(setup: Setup) {
    const CHECK_EVERY: std::time::Duration = std::time::Duration::from_secs(10);
    let mut last = None;
    loop {
        let warning = setup.memory_warning(&Environment::of_process());
        if let Some(warning) = warning.as_ref().filter(|_| warning != last) {
            tracing::warn!("{warning}");
        }
        last = warning;
        tokio::time::sleep(CHECK_EVERY).await;
    }
}
