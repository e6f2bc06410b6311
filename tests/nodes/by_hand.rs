//! Commands, variables and files as people type, paste and save them.

use std::fs;
use std::io::Write as _;
use std::process::Output;

use outrigger::client::Client;
use outrigger::token::{self, Token};
use tempfile::NamedTempFile;

use crate::common::{Cluster, Node, secret, until};
use crate::nodes::cli::{exits, fails_with, run};
use crate::nodes::fake::Fake;
use crate::operator::{err, out, program};

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

fn file(bytes: impl AsRef<[u8]>) -> NamedTempFile {
    let mut file = NamedTempFile::new().unwrap();
    file.write_all(bytes.as_ref()).unwrap();
    file
}

fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn check_config(bytes: impl AsRef<[u8]>) -> Output {
    program(&["check-config"]).arg(file(bytes).path()).output().unwrap()
}

/// The configuration of a node without peers.
pub(crate) fn alone(node: &Node, more: &str) {
    let (data, socket, port) = (node.data(), node.socket(), node.admin_port);
    let config =
        format!("node.data_dir = {data:?}\nsocket.path = {socket:?}\nadmin.listen = \"127.0.0.1:{port}\"\n{more}");
    fs::write(node.config(), config).unwrap();
}

/// `--org "$TENANT"` wrote to the shared org, and `put key $VALUE` emptied the value, both with exit 0.
#[test]
fn a_variable_that_is_not_set_writes_nothing() {
    let fake = Fake::start();
    for args in [&["put", "k", "v"] as &[_], &["shards"], &["drop", "--ns", "a"], &["restore", "monday"]] {
        fails_with(&run(&fake, &[args, &["--org", ""]].concat()), 2, &["the org is empty", "`_`"]);
    }
    fails_with(&run(&fake, &["--org", "acme/orders", "get", "k"]), 2, &["--org acme --ns orders"]);
    fails_with(&run(&fake, &["put", "k"]), 2, &["nothing written", "standard input is empty"]);
    assert!(fake.seen().is_empty());
    for empty in ["", "-"] {
        fake.set("k", b"before");
        exits(&run(&fake, &["put", "k", empty]), 0);
        assert_eq!(out(&run(&fake, &["get", "k"])), "");
    }
    for table in ["access.rules = [{ uid = 1, orgs = [''], allow = 'read' }]", "limits.orgs = [{ org = '' }]"] {
        fails_with(&check_config(table), 64, &["is empty"]);
    }
}

/// `set` suggested `get`, and `keys` nothing.
#[test]
fn a_command_of_redis_leads_to_the_one_that_is_meant() {
    let typed = |args: &[&str]| program(args).output().unwrap();
    fails_with(&typed(&["set", "k", "v"]), 2, &["'put'"]);
    fails_with(&typed(&["--org", "acme", "KEYS"]), 2, &["'list'"]);
    assert!(!err(&typed(&["cluster", "set"])).contains("'put'"));
}

#[test]
fn a_variable_without_effect_is_named() {
    let fake = Fake::start();
    let said = |names: &[&str]| {
        let mut put = program(&["put", "k", "v", "--ns", "a"]);
        put.env("OUTRIGGER_SOCKET", &fake.socket).envs(names.iter().map(|name| (format!("OUTRIGGER_{name}"), TOKEN)));
        let put = put.output().unwrap();
        assert!(put.status.success() && !err(&put).contains(TOKEN));
        err(&put)
    };
    for (name, advice) in [
        ("NODE_NAME", "OUTRIGGER__NODE__NAME?"),
        ("DATA_DIR", "OUTRIGGER__NODE__DATA_DIR?"),
        ("ORG", "--org"),
        ("TOKEN", "OUTRIGGER_TOKEN_FILE"),
    ] {
        assert!(said(&[name]).contains(advice), "{name}");
    }
    assert_eq!(said(&["NS", "LOCK_TOKEN", "_NODE__NAME", "SERVICE_HOST", "PORT_9464_TCP"]), "");
}

#[test]
fn a_configuration_is_read_or_refused_with_the_cause() {
    let plain = "# Zoë's\n[node]\nname = \"b\"\n";
    for saved in [utf16(&plain.replace('\n', "\r\n")), plain.replace('\n', "\r").into()] {
        assert!(out(&check_config(saved)).contains("name = \"b\""));
    }
    for (pasted, cause) in [
        (plain.replace("name ", "name\u{a0}"), ["line 3", "U+00A0"]),
        (plain.replace("[node]", "\u{200b}[node]"), ["line 2", "U+200B"]),
        (plain.replace("\"b\"", "“b”"), ["line 3", "typographic quote"]),
        (format!("```toml\n{plain}```\n"), ["line 1", "Markdown fence"]),
    ] {
        fails_with(&check_config(pasted), 64, &cause);
    }
    fails_with(&check_config(b"\n# Zo\xeb\n"), 64, &["line 2", "save it as UTF-8"]);
}

/// `32M` came back as `31250KiB`, and `1year`, the documented bound, was refused as more than `11months 30days 3h 50m 24s`.
#[test]
fn sizes_and_times_are_shown_as_people_write_them() {
    let shown = out(&check_config("[store]\ncache_size = '32M'\nscrub_every = '1year'\ntombstone_grace = '90d'"));
    assert!(["\"32MB\"", "\"1year\"", "\"90days\""].iter().all(|part| shown.contains(part)), "{shown}");
    fails_with(&check_config("store.cache_size = '1TB'"), 64, &["to 64GiB"]);
    fails_with(&check_config("store.scrub_every = '2y'"), 64, &["to 1year,"]);
}

/// Quotes or `token=` counted as a part of the token, and clients heard 401 without a cause.
#[test]
fn a_token_is_read_or_refused_with_the_cause() {
    let read = |bytes: Vec<u8>| token::read_file(file(bytes).path()).map(|tokens| tokens[0].reveal().to_owned());
    let typed = |form: &str| read(form.replace('@', TOKEN).into());
    let quoted = ["\"@\"", "'@'", "“@”", "`@`", "<@>", "\"@\",", "[\"@\"]"];
    let named = ["token=@", "export API_TOKEN=\"@\"", "token: @", "Bearer @", "Authorization: Bearer @"];
    for form in [&quoted as &[_], &named, &["\u{feff}@", "@\u{a0}", "@ # ada", "# ada\r@\r"]].concat() {
        assert_eq!(typed(form).unwrap(), TOKEN, "{form}");
    }
    assert_eq!(read(utf16(&format!("{TOKEN}\r\n"))).unwrap(), TOKEN);
    for form in ["@==", "@#@", "a=@", "@,a", "@!,@", "[@$,"] {
        assert_eq!(typed(form).unwrap(), form.replace('@', TOKEN), "punctuation may be a part of a token");
    }
    for (form, cause) in [
        ("@,@", "several tokens"),
        ("[\"@\", \"@\"]", "several tokens"),
        ("```\n@\n```", "Markdown fence"),
        ("@\u{200b}", "U+200B"),
        ("ada @", "a space"),
        ("// token=@", "a space"),
        ("secret", "6 characters"),
    ] {
        let why = typed(form).unwrap_err().to_string();
        assert!(why.contains("line 1") && why.contains(cause) && !why.contains(TOKEN), "{why}");
    }
}

#[tokio::test]
async fn a_quoted_token_lets_in_with_and_without_its_quotes() {
    let (mut cluster, quoted) = (Cluster::prepare(1), format!("\"{TOKEN}\""));
    let (node, tokens) = (&mut cluster.nodes[0], file(&quoted));
    alone(node, &format!("access.rules = [{{ token_file = {:?}, orgs = '*', allow = 'read' }}]", tokens.path()));
    node.start_ready().await;
    for (shown, is_taken) in [(TOKEN, true), (&quoted, true), (&TOKEN[1..], false)] {
        let client = Client::builder(node.socket()).token(Token::parse(shown).unwrap()).build();
        assert_eq!(client.get("k").await.is_ok(), is_taken, "{shown}");
    }
}

/// A comment was a key, with which a stranger who guessed it could join.
#[tokio::test]
async fn what_is_odd_in_a_key_file_is_named() {
    let mut cluster = Cluster::prepare(1);
    let (key, node) = (cluster.dir.path().join("cluster.key"), &mut cluster.nodes[0]);
    for (form, cause) in [("# the key of the cluster\n@", "line 1 is a comment"), ("```\n@\n```", "Markdown fence")] {
        secret(&key, &form.replace('@', TOKEN));
        node.start();
        until(cause, async || node.log().contains(cause)).await;
        assert_eq!(node.wait().code(), Some(64));
    }
    secret(&key, &"\"@\"\n@\u{a0}\n@\r@\nkey=@\n@ # new\n@".replace('@', TOKEN));
    node.start_ready().await;
    let log = node.log();
    for cause in ["quotes around it", "U+00A0", "carriage return", "a name before it", "like a comment"] {
        assert!(log.contains(cause), "{cause}: {log}");
    }
    assert!(!log.contains("key 6") && !log.contains(TOKEN), "{log}");
}
