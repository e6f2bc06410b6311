//! `outrigger migrate`: changes which voters replicate one shard.

use clap::Args;
use outrigger::client::Client;
use outrigger::cluster::change::VoterChange;
use outrigger::types::{NodeId, ShardId};

use super::change::{Wait, apply_change, in_progress_suffix};
use super::failure::Failure;
use super::output;

/// Move a shard to other voters, or back to its default replicas, while it is in use
#[derive(Debug, Args)]
#[command(after_help = "\
If each shard is on only some of the voters (`outrigger cluster
replication-factor --help`), its name determines which. The nodes named here
take priority: one name moves one replica there, and as many names as the shard
has replicas set all of them. A later migration replaces this one.

The shard stays readable and writable: old and new replicas decide together
until the new ones have caught up, then the new ones decide alone. Any node can
be asked, and any voter can finish a change that another began. Only one change
runs at a time: `--within` waits for an earlier one. `outrigger shards` shows
each shard's replicas, and `outrigger status` shows which shards were moved.

EXAMPLES
  outrigger migrate --org acme --namespace payments --to d
  outrigger migrate --org acme --namespace payments --to b,c,d --within 10m
  outrigger migrate --org acme --namespace payments --back   default placement")]
pub(super) struct Migrate {
    #[command(flatten)]
    target: MigrationTarget,
    #[command(flatten)]
    wait: Wait,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct MigrationTarget {
    /// The voters to pin the shard to, at most as many as it has replicas
    #[arg(long, value_name = "NODE", value_delimiter = ',', value_parser = NodeId::parse)]
    to: Vec<NodeId>,
    /// Unpin the shard, so that its name determines its replicas again
    #[arg(long)]
    back: bool,
}

impl Migrate {
    pub(super) async fn run(self, client: &Client, shard: ShardId, json: bool) -> Result<(), Failure> {
        // With no node named, the shard returns to its default replicas.
        let to = self.target.to;
        let placement = match &*to {
            [] => "back where its name puts it".to_owned(),
            names => format!("pinned to {}", names.iter().map(NodeId::as_str).collect::<Vec<_>>().join(", ")),
        };
        let change = VoterChange::Move { shard: shard.clone(), to };
        let done = apply_change(client, &change, &self.wait).await?;
        if json {
            return output::print_json(&done);
        }
        let placement = if self.wait.no_wait { format!("to be {placement}") } else { placement };
        Ok(output::print(&format!("epoch {}: {shard} {placement}{}\n", done.epoch, in_progress_suffix(&done)))?)
    }
}
