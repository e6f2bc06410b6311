//! `outrigger txn`: a transaction over several keys, all or nothing.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use clap::Args;
use outrigger::client::{self, Client};
use serde::Deserialize;

use super::failure::Failure;
use super::output;

/// The largest transaction that any node takes, as text, in bytes.
const INPUT_BYTES_MAX: usize = 96 * 1024 * 1024;

/// Read and write several keys of a shard atomically; prints the result, and exits 1 if the conditions do not hold
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  # moves 10 from alice, who has 100, to bob, who has 5
  outrigger txn <<EOF
  {\"if\":   [{\"key\": \"alice\", \"text\": \"100\"},
            {\"key\": \"bob\",   \"text\": \"5\"}],
   \"then\": [{\"put\": {\"key\": \"alice\", \"text\": \"90\"}},
            {\"put\": {\"key\": \"bob\",   \"text\": \"15\"}}],
   \"else\": [{\"get\": {\"key\": \"alice\"}}, {\"get\": {\"key\": \"bob\"}}]}
EOF
  # reads two keys atomically
  echo '{\"then\": [{\"get\": {\"key\": \"alice\"}}, {\"get\": {\"key\": \"bob\"}}]}' |
    outrigger txn
  outrigger txn transfer.json                   from a file

If all conditions in `if` hold, `then` runs; otherwise `else` runs.
A condition is a `text`, or an `upd`: a version, `absent` or `present`. There
are three operations: get, del, and put, which takes a `ttl` such as 30s.
Instead of `text`, `value` takes any bytes in base64. Responses use `value`.

EXIT STATUS
  0   `then` ran: the response has \"succeeded\":true
  1   `else` ran, if there is one: the response has \"succeeded\":false.
      Also if there is no response, for any reason other than these:
  2   the transaction is malformed; nothing was written
  69  the node or a majority is unreachable; the message says whether
      something may have been written")]
pub(super) struct Txn {
    /// The file with the transaction, in JSON; `-` or nothing reads standard input
    file: Option<PathBuf>,
}

#[derive(Deserialize)]
struct Answer {
    succeeded: bool,
}

impl Txn {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let answer = client.transact_json(transaction(self.file.as_deref())?).await?;
        let unreadable = |why: &dyn std::fmt::Display| Failure::from(client::Error::Unreadable(why.to_string()));
        let text = std::str::from_utf8(&answer).map_err(|why| unreadable(&why))?;
        let Answer { succeeded } = serde_json::from_str(text).map_err(|why| unreadable(&why))?;
        output::print_line(text)?;
        if succeeded { Ok(()) } else { Err(Failure::other("the conditions do not hold: `then` was not done")) }
    }
}

/// Reads the transaction's JSON from `file`, or from standard input if that is `None` or `-`.
fn transaction(file: Option<&Path>) -> Result<Vec<u8>, Failure> {
    let file = file.filter(|file| *file != Path::new("-"));
    let source_name = file.map_or_else(|| "standard input".to_owned(), |file| file.display().to_string());
    let read = |from: &mut dyn Read| {
        let mut bytes = Vec::new();
        from.take(INPUT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map(|_| bytes)
    };
    let bytes = match file {
        Some(file) => File::open(file).and_then(|mut file| read(&mut file)),
        None => read(&mut io::stdin().lock()),
    };
    let bytes =
        bytes.map_err(|why| Failure::Other(format!("cannot read the transaction from {source_name}: {why}")))?;
    if bytes.len() > INPUT_BYTES_MAX {
        let limit = output::bytes(INPUT_BYTES_MAX as u64);
        return Err(Failure::Usage(format!(
            "the transaction in {source_name} has more than {limit}, which no node takes"
        )));
    }
    Ok(bytes)
}
