//! The commands on keys: `put`, `get`, `ttl`, `del`, `cas` (compare-and-swap) and `list`. `upd` is a row's version.

use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use outrigger::client::{self, Client, Expect, Item, Shape};
use outrigger::clock::OsClock;
use outrigger::types::{Ballot, ShardId, VALUE_BYTES_LIMIT, ValueType};
use serde_json::json;

use super::escape::{json_line, one_line};
use super::failure::{Failure, print_error};
use super::output;

/// How much of a value a listing for people shows, in characters.
const PREVIEW_CHARS_MAX: usize = 60;

/// Write a value; prints its version
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger put greeting hello         org `_`, namespace `default`
  outrigger --org acme --ns payments put wf/payments/a/1 started
  outrigger put logo - < logo.png      from standard input, byte for byte
  date | outrigger put now             without VALUE, reads standard input too
  outrigger put mood fine --consistency local   on this node first, replicated
                                       once there is a quorum; a newer write
                                       may supersede it
  outrigger put session/7 alice --ttl 30m       expires; see `outrigger ttl`
  outrigger put --type list jobs '[\"a\",\"b\"]'   a collection, as `get` prints it")]
pub(super) struct Put {
    /// The key inside the shard
    key: String,
    /// The value. If it is `-` or omitted, standard input is read; if it is omitted, empty input is refused
    #[arg(allow_negative_numbers = true)]
    value: Option<String>,
    /// The value is the JSON of a whole hash, list, set, zset or stream
    #[arg(long = "type", value_name = "TYPE", value_parser = parse_kind)]
    kind: Option<ValueType>,
    /// The time to live, such as 30s or 7d [default: no expiry]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    ttl: Option<Duration>,
}

/// Print a value's remaining time to live, or `never`; exits 1 if the key has no value
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger put session/7 alice --ttl 30m
  outrigger ttl session/7
  outrigger ttl session/7 --json                when it expires, in Unix
                                                nanoseconds")]
pub(super) struct Ttl {
    /// The key inside the shard
    key: String,
}

/// Print a value, byte for byte, or a collection as JSON; exits 1 if the key has no value
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger get greeting
  outrigger get logo > logo.png
  outrigger get greeting --consistency quorum   fails without a quorum; a plain
                                                get then warns, and reads this
                                                node's copy
  outrigger get greeting --consistency local    always reads this node's copy
  outrigger get greeting --json                 with its version, in base64")]
pub(super) struct Get {
    /// The key inside the shard
    key: String,
}

/// Delete a key, whether it has a value or not
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger del greeting
  outrigger --org acme --ns payments del wf/payments/a/1
  outrigger del greeting --consistency local    without a quorum, see `put`")]
pub(super) struct Del {
    /// The key inside the shard
    key: String,
}

/// Write a value if the key has the expected version; prints the new version, or exits 1 with the current one
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  # only the first client succeeds; it saves the version that it wrote
  upd=$(outrigger cas lock --expect absent worker-7)
  # only if the key has not been written since
  outrigger cas lock --expect $upd worker-8
  # a lock that expires automatically
  outrigger cas lock --expect absent worker-7 --ttl 30s")]
pub(super) struct Cas {
    /// The key inside the shard
    key: String,
    /// The version that the key must have, or `absent`
    #[arg(long, value_name = "UPD|absent", value_parser = parse_expect)]
    expect: Expect,
    /// The value; `-` reads standard input
    #[arg(allow_negative_numbers = true)]
    value: String,
    /// The time to live, such as 30s or 7d [default: no expiry]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    ttl: Option<Duration>,
}

/// List a shard's keys in order
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger list                                each key with version, size and
                                                the start of the value
  outrigger --org acme --ns payments list wf/   keys that start with wf/
  outrigger list --keys-only | wc -l            one key per line, nothing else
  outrigger list --json | jq -r '.value | @base64d'")]
pub(super) struct List {
    /// Only keys that start with this
    #[arg(default_value = "")]
    prefix: String,
    /// Only keys, one per line
    #[arg(long)]
    keys_only: bool,
}

impl Put {
    pub(super) async fn run(self, client: &Client, json: bool) -> Result<(), Failure> {
        let value = value(self.value)?;
        let written = client.put_any(&self.key, self.kind.unwrap_or_default(), value, None, self.ttl).await?;
        let client::Cas::Written(upd) = written else {
            return Err(Failure::other("the node says that a condition does not hold, and there was none"));
        };
        let line = if json { json_line(&json!({ "key": self.key, "upd": upd })) } else { upd.to_string() };
        output::print_line(&line)
    }
}

impl Ttl {
    pub(super) async fn run(self, client: &Client, shard: &ShardId, json: bool) -> Result<(), Failure> {
        let found = client.describe(&self.key).await?;
        warn_if_stale(client);
        let Some(found) = found else { return Err(no_value(&self.key, shard)) };
        let left = found.expires.map(|expires| expires.after(OsClock::shared().now().wall));
        // Show whole seconds, unless less than one is left.
        let left = left.map(|left| if left.as_secs() > 0 { Duration::from_secs(left.as_secs()) } else { left });
        let shown = left.map_or_else(|| "never".to_owned(), |left| humantime::format_duration(left).to_string());
        let line = if json { json_line(&json!({ "key": self.key, "expires": found.expires })) } else { shown };
        output::print_line(&line)
    }
}

impl Get {
    pub(super) async fn run(self, client: &Client, shard: &ShardId, json: bool) -> Result<(), Failure> {
        let found = client.get_shaped(&self.key).await?;
        warn_if_stale(client);
        let Some((shape, found)) = found else { return Err(no_value(&self.key, shard)) };
        let mut out = io::stdout().lock();
        if json {
            let item = Item { key: self.key, value: Some(found.value), upd: found.upd, expires: found.expires };
            writeln!(out, "{}", typed_line(shape, json_item(&item)))?;
        } else {
            out.write_all(&found.value)?;
            // On a terminal, keep the prompt off the value's last line. A file gets the exact bytes.
            if out.is_terminal() && !found.value.ends_with(b"\n") {
                out.write_all(b"\n")?;
            }
        }
        Ok(out.flush()?)
    }
}

impl Del {
    pub(super) async fn run(self, client: &Client, json: bool) -> Result<(), Failure> {
        client.del(&self.key).await?;
        if json { output::print_line(&json_line(&json!({ "key": self.key }))) } else { Ok(()) }
    }
}

impl Cas {
    pub(super) async fn run(self, client: &Client, json: bool) -> Result<(), Failure> {
        let value = value(Some(self.value))?;
        let outcome = match self.ttl {
            Some(ttl) => client.cas_for(&self.key, self.expect, value, ttl).await?,
            None => client.cas(&self.key, self.expect, value).await?,
        };
        if json {
            let (written, upd) = match outcome {
                client::Cas::Written(upd) => (true, Some(upd)),
                client::Cas::Mismatch(current) => (false, current),
            };
            output::print_line(&json_line(&json!({ "key": self.key, "written": written, "upd": upd })))?;
        }
        match outcome {
            client::Cas::Written(_) if json => Ok(()),
            client::Cas::Written(upd) => output::print_line(&upd.to_string()),
            client::Cas::Mismatch(current) => {
                let wanted = match self.expect {
                    Expect::Absent => "absent".to_owned(),
                    Expect::Upd(upd) => upd.to_string(),
                };
                let there = current.map_or_else(|| "absent".to_owned(), |upd| format!("at {upd}"));
                Err(Failure::Other(format!("nothing written: key {:?} is {there}, expected {wanted}", self.key)))
            }
        }
    }
}

impl List {
    pub(super) async fn run(self, client: &Client, json: bool) -> Result<(), Failure> {
        let mut listing = client.list(&self.prefix, self.keys_only).await?;
        warn_if_stale(client);
        // Written through a buffer as items come, so that a long list takes no more memory than a short one.
        let mut out = io::BufWriter::new(io::stdout().lock());
        let (mut first, mut left_out, mut unknown, is_terminal) = (true, 0, 0, io::stdout().is_terminal());
        loop {
            let item = match listing.next_shaped().await {
                Ok(item) => item,
                Err(error) => {
                    out.flush()?;
                    return Err(error.into());
                }
            };
            let Some((shape, item)) = item else { break };
            // Count the values that are left out, for the notes at the end.
            left_out += u64::from(json && shape.length.is_some());
            unknown += u64::from(json && shape.length.is_none() && shape.unknown_type().is_some());
            if json {
                writeln!(out, "{}", shaped_line(shape, json_item(&item)))?;
            } else if self.keys_only {
                // Escape keys only for a terminal. A program that reads the output needs them unchanged.
                writeln!(out, "{}", if is_terminal { one_line(&item.key) } else { item.key })?;
            } else {
                if std::mem::take(&mut first) {
                    writeln!(out, "{:<19}  {:>10}  KEY  VALUE", "UPD", "SIZE")?;
                }
                let value = item.value.unwrap_or_default();
                let size = if is_left_out(shape) { "-".to_owned() } else { output::bytes(value.len() as u64) };
                let (key, preview) = (one_line(&item.key), typed_preview(shape, &value));
                writeln!(out, "{:<19}  {size:>10}  {key}  {preview}", item.upd.0)?;
            }
        }
        out.flush()?;
        if left_out > 0 {
            let count = output::count(left_out, "large collection");
            output::print_stderr(&format!("Listed without a value: {count}. `get` reads one, and `backup` all.\n"));
        }
        if unknown > 0 {
            let count = output::count(unknown, "key");
            output::print_stderr(&format!(
                "Listed without a value: {count} of a type that this version does not know. `get` reads one.\n"
            ));
        }
        Ok(())
    }
}

fn warn_if_stale(client: &Client) {
    if client.stale_answers() > 0 {
        print_error("warning: no majority is in reach, so this answer comes from the node's copy, and may be stale");
    }
}

fn no_value(key: &str, shard: &ShardId) -> Failure {
    Failure::Other(format!("no value at key {key:?} in the shard {shard}; --org and --ns choose the shard"))
}

fn parse_expect(text: &str) -> Result<Expect, String> {
    if text == "absent" {
        return Ok(Expect::Absent);
    }
    let upd = text.parse().map(|upd| Expect::Upd(Ballot(upd)));
    upd.map_err(|_| "want a version (the number that put, cas and get --json print) or `absent`".to_owned())
}

fn parse_kind(text: &str) -> Result<ValueType, String> {
    ValueType::from_name(text.as_bytes()).ok_or_else(|| "want string, hash, list, set, zset or stream".to_owned())
}

fn json_item(item: &Item) -> serde_json::Value {
    let mut object = json!({ "key": item.key, "upd": item.upd });
    if let (Some(value), Some(fields)) = (&item.value, object.as_object_mut()) {
        fields.insert("value".to_owned(), STANDARD.encode(value).into());
    }
    if let (Some(expires), Some(fields)) = (item.expires, object.as_object_mut()) {
        fields.insert("expires".to_owned(), json!(expires));
    }
    object
}

/// Whether a list or a watch gives no value for an item of this shape.
fn is_left_out(shape: Shape) -> bool {
    shape.length.is_some() || shape.unknown_type().is_some()
}

fn type_name(shape: &Shape) -> &str {
    shape.unknown_type().unwrap_or(shape.value_type().name())
}

/// The JSON line for an item of a list or a watch. A large collection has its length instead of a value.
pub(super) fn shaped_line(shape: Shape, mut object: serde_json::Value) -> String {
    if let Some(fields) = object.as_object_mut().filter(|_| is_left_out(shape)) {
        fields.remove("value");
        fields.extend(shape.length.map(|length| ("length".to_owned(), json!(length))));
    }
    typed_line(shape, object)
}

/// The JSON line for `object`, with its type added unless that is string.
fn typed_line(shape: Shape, mut object: serde_json::Value) -> String {
    if let Some(fields) = object.as_object_mut().filter(|_| !shape.kind.is_string()) {
        fields.insert("type".to_owned(), type_name(&shape).into());
    }
    json_line(&object)
}

/// Like `preview`, but a collection is preceded by its type, and a large one shows only its number of elements.
pub(super) fn typed_preview(shape: Shape, value: &[u8]) -> String {
    let kind = type_name(&shape);
    match shape.length {
        Some(length) => format!("({kind}) {}", output::count(length, "element")),
        None if shape.kind.is_string() => preview(value),
        None if is_left_out(shape) => format!("({kind})"),
        None => format!("({kind}) {}", preview(value)),
    }
}

/// The value as given, or what standard input holds, up to the largest that any node takes.
fn value(given: Option<String>) -> Result<Vec<u8>, Failure> {
    let is_explicit = given.is_some();
    if let Some(text) = given.filter(|text| text != "-") {
        return Ok(text.into_bytes());
    }
    let mut bytes = Vec::new();
    let stdin = io::stdin().lock().take(VALUE_BYTES_LIMIT as u64 + 1).read_to_end(&mut bytes);
    stdin.map_err(|error| Failure::Other(format!("cannot read the value from standard input: {error}")))?;
    // No argument and no input is probably a mistake, such as `put key $UNSET` in a script.
    if bytes.is_empty() && !is_explicit {
        let why = "nothing written: there is no VALUE, and standard input is empty; for an empty value give '' or -";
        return Err(Failure::Usage(why.to_owned()));
    }
    if bytes.len() > VALUE_BYTES_LIMIT {
        let limit = output::bytes(VALUE_BYTES_LIMIT as u64);
        return Err(Failure::Usage(format!(
            "the value on standard input has more than {limit}, which no node takes at once; a larger \
             collection goes in portions to /v1/uploads"
        )));
    }
    Ok(bytes)
}

/// The start of a value, safe to show on a terminal.
pub(super) fn preview(value: &[u8]) -> String {
    // Cut before decoding, so that a large value costs no more than a small one; four bytes make the longest character.
    let start = value.get(..PREVIEW_CHARS_MAX * 4).unwrap_or(value);
    let text = match std::str::from_utf8(start) {
        Ok(text) => text,
        // The cut fell inside a character.
        Err(error) if error.error_len().is_none() && start.len() < value.len() => {
            start.get(..error.valid_up_to()).and_then(|valid| std::str::from_utf8(valid).ok()).unwrap_or_default()
        }
        Err(_) => return "(binary)".to_owned(),
    };
    let shown: String = text.chars().take(PREVIEW_CHARS_MAX).collect();
    let more = if shown.len() < value.len() { "..." } else { "" };
    one_line(&shown) + more
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previews_are_short_and_harmless() {
        assert_eq!(preview(b"hello"), "hello");
        assert_eq!(preview(b"a\x1b[31mb\n"), "a\\u{1b}[31mb\\n");
        assert_eq!(preview(b"\xff\xfe"), "(binary)");
        assert_eq!(preview(b"\xc3"), "(binary)");
        assert_eq!(preview("é".repeat(1000).as_bytes()), format!("{}...", "é".repeat(60)));
        assert_eq!(preview("a€".repeat(100).as_bytes()), format!("{}...", "a€".repeat(30)));
    }

    #[test]
    fn expect_takes_a_version_or_absent() {
        assert_eq!(parse_expect("absent"), Ok(Expect::Absent));
        assert_eq!(parse_expect("17"), Ok(Expect::Upd(Ballot(17))));
        assert!(parse_expect("now").is_err());
    }
}
