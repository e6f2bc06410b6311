//! `outrigger drop`: deletes all keys of a shard.

use clap::Args;
use outrigger::client::Client;
use outrigger::types::ShardId;
use serde_json::json;

use super::failure::Failure;
use super::output;

/// Delete all keys of a shard; prints how many there were
///
/// A large shard of a cluster is flushed in one step. Otherwise each key is deleted like any other, and keys written meanwhile may stay.
/// All keys that existed at the start are gone at the end. The node goes on if this command is interrupted. After an error, run it again to delete the rest.
/// The shard is then no longer listed, and its file shrinks once the
/// tombstones are garbage-collected (store.tombstone_grace).
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger --org acme --ns pay drop          shows the plan, then asks
  outrigger --org acme --ns pay drop --yes    does not ask: for scripts")]
pub(super) struct Drop {
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

impl Drop {
    /// `shard` is `None` if the options do not name one.
    pub(super) async fn run(self, client: &Client, shard: Option<ShardId>, json: bool) -> Result<(), Failure> {
        let Some(shard) = shard else {
            return Err(Failure::Usage("name the shard to drop with --ns, and --org where it has one".to_owned()));
        };
        if !self.yes {
            output::print_stderr(&format!("All keys of the shard {shard} will be deleted, on every node.\n"));
        }
        output::confirm(self.yes, "dropped")?;
        let deleted = client.clear().await?;
        let shown = || output::count(deleted, "key") + " deleted";
        let line = if json { json!({ "deleted": deleted }).to_string() } else { shown() };
        output::print_line(&line)
    }
}
