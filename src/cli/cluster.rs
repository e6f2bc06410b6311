//! `outrigger cluster`: changes which nodes are voters, and how many of them replicate each shard.

use clap::{Args, Subcommand};
use outrigger::client::Client;
use outrigger::cluster::change::VoterChange;
use outrigger::cluster::status::ClusterStatus;
use outrigger::types::NodeId;

use super::change::{Wait, carry_out, recover, spread, under_way};
use super::check::Check;
use super::failure::Failure;
use super::global::Global;
use super::output;

/// Change who votes: add, remove or replace a voter, and how many replicate each shard, while the cluster serves
#[derive(Debug, Args)]
#[command(after_help = "\
A change runs in steps: a new voter copies what a majority has; old and new
voters decide together; the new voters make sure that they have what the old
ones chose; the new voters decide alone. Any node can be asked, whatever it is,
and any voter ends what another began. What `voters` and `replication_factor`
of the configuration file say counts at first only: leave them as they are.

EXAMPLES
  outrigger cluster add d                a node that runs already, with a seed
                                         and the cluster's key
  outrigger cluster add d --within 10m   one that is being started, or waits
                                         for others to be added
  outrigger cluster remove a             before its machine goes
  outrigger cluster remove app-3 --and-higher
                                         app-3, app-4 ..., the highest first
  outrigger cluster replace c --with d   in one step
  outrigger cluster replace c            c came back with an empty disk
                                         (done without asking, in a moment)
  outrigger cluster replication-factor 3
                                         each shard on three voters, which its
                                         name picks; `all` for every voter
  outrigger cluster check --within 2m    after an installation or an upgrade
  outrigger cluster recover --force      a majority of the voters, or of a
                                         shard's replicas, is lost for good")]
pub(super) struct Cluster {
    #[command(subcommand)]
    what: ClusterAction,
}

#[derive(Debug, Subcommand)]
enum ClusterAction {
    /// Have a running node vote that has no vote so far
    ///
    /// Of a node that votes already nothing is asked. Where no majority answers for 5 s, what the asked node knows counts,
    /// if it is that node or is connected to it.
    Add {
        /// Its name
        #[arg(value_parser = NodeId::parse)]
        node: NodeId,
        #[command(flatten)]
        wait: Wait,
    },
    /// Take a voter's vote away, or an observer off the list
    ///
    /// It is refused where those who would decide then are not in reach: nobody could write until they are back.
    Remove {
        /// Its name
        #[arg(value_parser = NodeId::parse)]
        node: NodeId,
        /// All voters of this name, but for the number at its end, with this or a higher one; the highest first. There may be none
        #[arg(long, conflicts_with = "no_wait")]
        and_higher: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Put a voter's new disk, or another node, in its place
    Replace {
        /// The voter
        #[arg(value_parser = NodeId::parse)]
        node: NodeId,
        /// Who votes in its place [default: the same node, on the disk it came back with]
        #[arg(long, value_name = "NODE", value_parser = NodeId::parse)]
        with: Option<NodeId>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Have so many voters replicate each shard
    ///
    /// Which those are follows from the shard's name, unless `outrigger migrate` named them. A shard can be written and read through
    /// a quorum while a majority of its replicas is there: 3 survive the loss of one, 5 of two; an even number survives no more than
    /// the odd one below it, 1 survives nothing, and with 2 no voter may be away while voters change. The other voters read and
    /// write the shard through those.
    #[command(after_help = "\
EXAMPLES
  outrigger cluster replication-factor 3     of five voters, say
  outrigger cluster replication-factor all   every voter replicates every shard")]
    ReplicationFactor {
        /// A number of voters, or `all`
        #[arg(value_name = "N|all", value_parser = VoterChange::factor)]
        factor: VoterChange,
        #[command(flatten)]
        wait: Wait,
    },
    /// Check that all voters are there, then write, read and delete a key
    ///
    /// In Kubernetes the voters must also be the pods. The key is in the namespace `outrigger-check`, unless --org and --ns name
    /// another shard. Exit status 69 comes with the first thing that is wrong.
    Check(Check),
    /// Go on without disks or files that are lost for good
    ///
    /// Acknowledged writes that only they had are lost, and so may be parts of transactions. First take
    /// `backup --consistency local` on each node that is left. Leave those running, and use this on one of them only.
    ///
    /// Where a majority of the voters is lost, this node fetches what the others that are left have, and decides alone. Where
    /// only some shards have lost a majority of their replicas, the voters that are away lose their votes, and all other shards
    /// lose nothing. Damaged files of this node are set aside. It says what it gave up.
    ///
    /// Nodes that come back later join as observers: `cluster add` gives them their vote.
    Recover {
        /// Yes, acknowledged writes may be lost
        #[arg(long, required = true)]
        force: bool,
    },
}

impl Cluster {
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        let (client, json) = (&global.client()?.build(), global.client.json);
        let is_factor = matches!(self.what, ClusterAction::ReplicationFactor { .. });
        let done = match self.what {
            ClusterAction::Add { node, wait } => carry_out(client, &VoterChange::Add(node), &wait).await?,
            ClusterAction::Remove { node, and_higher: true, wait } => remove_from(client, &node, &wait).await?,
            ClusterAction::Remove { node, wait, .. } => carry_out(client, &VoterChange::Remove(node), &wait).await?,
            ClusterAction::Replace { node, with, wait } => {
                carry_out(client, &VoterChange::Replace { node, with }, &wait).await?
            }
            ClusterAction::ReplicationFactor { factor, wait } => carry_out(client, &factor, &wait).await?,
            ClusterAction::Check(check) => return check.run(global).await,
            ClusterAction::Recover { .. } => recover(client, &global.client()?.build()).await?,
        };
        if json {
            return output::print_json(&done);
        }
        let voters = done.voters.iter().map(NodeId::as_str).collect::<Vec<_>>().join(", ");
        let is_told = is_factor || done.replication_factor.is_some();
        let spread = if is_told { format!("; {}", spread(&done)) } else { String::new() };
        Ok(output::print(&format!("epoch {}: voters {voters}{spread}{}\n", done.epoch, under_way(&done)))?)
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
            Some(highest) => carry_out(client, &VoterChange::Remove(highest.clone()), wait).await?,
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
    fn a_number_is_what_a_name_ends_in() {
        let of = |name: &str| numbered(&NodeId::parse(name).unwrap()).map(|(name, number)| (name.to_owned(), number));
        assert_eq!(of("app-3"), Some(("app-".to_owned(), 3)));
        assert_eq!(of("v2-app-10"), Some(("v2-app-".to_owned(), 10)));
        assert_eq!(of("app"), None);
        assert_eq!(of("app-99999999999999999999"), None);
    }
}
