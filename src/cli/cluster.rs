//! `outrigger cluster`: changes which nodes are voters and how many of them replicate each shard, checks the cluster, or recovers it.

use clap::{Args, Subcommand};
use outrigger::client::Client;
use outrigger::cluster::change::VoterChange;
use outrigger::cluster::status::ClusterStatus;
use outrigger::types::NodeId;

use super::change::{Wait, apply_change, describe_replication, in_progress_suffix, recover};
use super::check::Check;
use super::failure::Failure;
use super::global::Global;
use super::output;

/// Add, remove or replace a voter, or change how many replicate each shard, while the cluster serves
#[derive(Debug, Args)]
#[command(after_help = "\
A change runs in steps: a new voter copies the data of a majority; old and new
voters decide together; the new voters make sure that they have all that the old
ones chose; the new voters decide alone. Any node can be asked, and any voter
can finish a change that another began. `voters` and `replication_factor` in the
configuration file apply only to a new cluster: leave them as they are.

EXAMPLES
  outrigger cluster add d                a node that is running, with a seed
                                         and the cluster's key
  outrigger cluster add d --within 10m   one that is being started, or waits
                                         for others to be added
  outrigger cluster remove a             before its machine is retired
  outrigger cluster remove app-3 --and-higher
                                         app-3, app-4 ..., the highest first
  outrigger cluster replace c --with d   in one step
  outrigger cluster replace c            c came back with an empty disk
                                         (also happens automatically, soon)
  outrigger cluster replication-factor 3
                                         each shard on three voters, chosen by
                                         its name; `all` for every voter
  outrigger cluster check --within 2m    after an installation or an upgrade
  outrigger cluster recover --force      if a majority of the voters, or of a
                                         shard's replicas, is permanently lost")]
pub(super) struct Cluster {
    #[command(subcommand)]
    what: ClusterAction,
}

#[derive(Debug, Subcommand)]
enum ClusterAction {
    /// Make a running node a voter
    ///
    /// Nothing changes if it is a voter already. If no majority answers for 5 s, the queried node's own view decides whether it is,
    /// provided that the queried node is that node or is connected to it.
    Add {
        /// Its name
        #[arg(value_parser = NodeId::parse)]
        node: NodeId,
        #[command(flatten)]
        wait: Wait,
    },
    /// Remove a voter or an observer
    ///
    /// This is refused if too few of the remaining voters are reachable, as no write would succeed until they are back.
    Remove {
        /// Its name
        #[arg(value_parser = NodeId::parse)]
        node: NodeId,
        /// Also remove the voters whose names differ only by a higher number at the end, the highest first. Succeeds if none matches
        #[arg(long, conflicts_with = "no_wait")]
        and_higher: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Replace a voter with another node, or with the same node on a new disk
    Replace {
        /// The voter
        #[arg(value_parser = NodeId::parse)]
        node: NodeId,
        /// The node that replaces it [default: the same node, on its new disk]
        #[arg(long, value_name = "NODE", value_parser = NodeId::parse)]
        with: Option<NodeId>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Set how many voters replicate each shard
    ///
    /// The shard's name determines its replicas, unless `outrigger migrate` has pinned it. Quorum reads and writes need a majority of the
    /// replicas: 3 survive the loss of one, and 5 the loss of two. An even number survives no more than the odd one below it. 1 survives no
    /// loss, and with 2 every voter must be up while voters change. The other voters read and write the shard through its replicas.
    #[command(after_help = "\
EXAMPLES
  outrigger cluster replication-factor 3     three replicas of each shard
  outrigger cluster replication-factor all   every voter replicates every shard")]
    ReplicationFactor {
        /// A number of voters, or `all`
        #[arg(value_name = "N|all", value_parser = VoterChange::factor)]
        factor: VoterChange,
        #[command(flatten)]
        wait: Wait,
    },
    /// Check that all voters are up, then write, read and delete a key
    ///
    /// Backups must work, if this node or, with --admin-port, a voter has them configured. In Kubernetes the voters must also match the pods. The key is in the namespace `outrigger-check`, unless --org and --ns name another
    /// shard. On failure it prints the first problem, and the exit status is 69.
    Check(Check),
    /// Continue without disks or files that are permanently lost
    ///
    /// Acknowledged writes that only they had are lost, and parts of transactions may be too. First run `backup --consistency local` on
    /// each remaining node. Leave those nodes running, and run this on only one of them.
    ///
    /// If a majority of the voters is lost, this node fetches what the remaining nodes have, and becomes the only voter. If only some
    /// shards have lost a majority of their replicas, the absent voters are removed, and the other shards lose nothing. This node's damaged
    /// files are set aside. The command reports what it gave up.
    ///
    /// Nodes that come back later join as observers. `cluster add` makes them voters again.
    Recover {
        /// Confirm that acknowledged writes may be lost
        #[arg(long, required = true)]
        force: bool,
    },
}

impl Cluster {
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        let (client, json) = (&global.client()?.build(), global.client.json);
        let is_factor = matches!(self.what, ClusterAction::ReplicationFactor { .. });
        let done = match self.what {
            ClusterAction::Add { node, wait } => apply_change(client, &VoterChange::Add(node), &wait).await?,
            ClusterAction::Remove { node, and_higher: true, wait } => remove_from(client, &node, &wait).await?,
            ClusterAction::Remove { node, wait, .. } => apply_change(client, &VoterChange::Remove(node), &wait).await?,
            ClusterAction::Replace { node, with, wait } => {
                apply_change(client, &VoterChange::Replace { node, with }, &wait).await?
            }
            ClusterAction::ReplicationFactor { factor, wait } => apply_change(client, &factor, &wait).await?,
            ClusterAction::Check(check) => return check.run(global).await,
            // The second client follows the progress, while the first waits for the result.
            ClusterAction::Recover { .. } => recover(client, &global.client()?.build()).await?,
        };
        if json {
            return output::print_json(&done);
        }
        let voters = done.voters.iter().map(NodeId::as_str).collect::<Vec<_>>().join(", ");
        // Mention the replication factor only if this command set it, or the cluster has one.
        let shows_factor = is_factor || done.replication_factor.is_some();
        let spread = if shows_factor { format!("; {}", describe_replication(&done)) } else { String::new() };
        Ok(output::print(&format!("epoch {}: voters {voters}{spread}{}\n", done.epoch, in_progress_suffix(&done)))?)
    }
}

/// Removes all voters whose name has the same stem as `node`, and the same or a higher number.
async fn remove_from(client: &Client, node: &NodeId, wait: &Wait) -> Result<ClusterStatus, Failure> {
    let Some((name, from)) = numbered(node) else {
        return Err(Failure::Usage(format!(
            "--and-higher: got {node}, want a name that ends in a number, as in app-3"
        )));
    };
    loop {
        let now = client.cluster().await?;
        let number = |voter: &NodeId| numbered(voter).filter(|(of, _)| *of == name).map(|(_, number)| number);
        let beyond = now.voters.iter().filter(|voter| number(voter).is_some_and(|number| number >= from));
        match beyond.max_by_key(|voter| number(voter)) {
            None => return Ok(now),
            Some(highest) => apply_change(client, &VoterChange::Remove(highest.clone()), wait).await?,
        };
    }
}

/// Splits a name such as `app-3` into `app-` and 3.
fn numbered(node: &NodeId) -> Option<(&str, u64)> {
    let name = node.as_str().trim_end_matches(|c: char| c.is_ascii_digit());
    Some((name, node.as_str().strip_prefix(name)?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_split_before_its_trailing_number() {
        let of = |name: &str| numbered(&NodeId::parse(name).unwrap()).map(|(name, number)| (name.to_owned(), number));
        assert_eq!(of("app-3"), Some(("app-".to_owned(), 3)));
        assert_eq!(of("v2-app-10"), Some(("v2-app-".to_owned(), 10)));
        assert_eq!(of("app"), None);
        assert_eq!(of("app-99999999999999999999"), None);
    }
}
