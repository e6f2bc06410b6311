//! `outrigger scrub`: starts a scrub (a full read and comparison of shards), and shows its progress.

use std::time::Duration;

use clap::Args;
use outrigger::client::Client;
use outrigger::cluster::status::ScrubStatus;

use super::failure::Failure;
use super::output;

/// How often the node is polled for progress.
const POLL: Duration = Duration::from_millis(500);

/// Read this node's shards in full, and compare them with the other replicas, values included
#[derive(Debug, Args)]
#[command(after_help = "\
Finds changes that another program or a failing disk has made to this node's
shard files. Rows that differ from a majority of the replicas are repaired.
Every node scrubs automatically every `store.scrub_every`, reading about
`store.scrub_rate` per second. This command starts a scrub now, at the same
rate. Each node scrubs only its own files, so run it on the others too.

With --org and --ns it reads one shard; with neither, all shards. It exits with
status 1 if it finds a problem that it cannot repair: see docs/operations.md.

EXAMPLES
  outrigger scrub                           all shards of this node
  outrigger scrub --org acme --ns payments  one of them
  outrigger scrub --no-wait                 start, and check `status` later")]
pub(super) struct Scrub {
    /// Return once the scrub has begun
    #[arg(long)]
    no_wait: bool,
}

impl Scrub {
    /// Scrubs all of the node's shards if `everything` is set, and otherwise the client's shard.
    pub(super) async fn run(self, client: &Client, everything: bool, json: bool) -> Result<(), Failure> {
        // The counts of rows, bytes, repairs and failures include earlier scrubs, so this run's are the differences from `before`.
        let before = client.scrubbing().await?;
        let mut now = client.scrub(everything).await?;
        let mut shown = None;
        // Up to 0.3.0, a node's first answer does not show the requested scrub yet.
        let mut is_first_answer = true;
        while !self.no_wait && (std::mem::take(&mut is_first_answer) || now.running) {
            if now.running && now.shards > 0 && shown != Some(now.done) {
                output::print_stderr(&format!("{} of {} shards read\n", now.done, now.shards));
                shown = Some(now.done);
            }
            tokio::time::sleep(POLL).await;
            now = client.scrubbing().await?;
        }
        let text = if json {
            format!("{}\n", serde_json::to_string(&now).map_err(Failure::other)?)
        } else if self.no_wait {
            format!("begun: {} shards wait to be read\n", now.shards.max(1))
        } else {
            format!(
                "{} rows ({}) read and compared; {} set right\n",
                now.rows.saturating_sub(before.rows),
                output::bytes(now.bytes.saturating_sub(before.bytes)),
                now.mended.saturating_sub(before.mended)
            )
        };
        output::print(&text)?;
        if !self.no_wait {
            client.cluster().await?.notes.iter().for_each(|note| output::print_stderr(&format!("note: {note}\n")));
        }
        let failed = now.failed.saturating_sub(before.failed);
        match remaining_problems(&now, failed) {
            Some(why) if !self.no_wait => Err(Failure::other(why)),
            _ => Ok(()),
        }
    }
}

/// Describes the problems that remain, if any. `failed` is the number of shards that could not be compared.
pub(super) fn remaining_problems(now: &ScrubStatus, failed: u64) -> Option<String> {
    let mut wrong = Vec::new();
    if now.damaged > 0 {
        wrong.push(format!("files of {} shards are damaged", now.damaged));
    }
    if now.unclear > 0 {
        wrong.push(format!("{} rows differ between replicas without a majority for one value", now.unclear));
    }
    if failed > 0 {
        wrong.push(format!(
            "{failed} shards could not be compared in full, as too few replicas answered, or they are written too fast; see the node's log"
        ));
    }
    (!wrong.is_empty()).then(|| wrong.join("; "))
}
