//! Tests of loading the configuration: defaults, the precedence of file, environment and flags, error messages, printing it back, access
//! rules and limits, and the defaults that follow the memory limit.

use std::io::Write as _;
use std::time::Duration;

use proptest::prelude::*;

use super::*;

fn load(toml: &str) -> Result<Config, ConfigError> {
    load_with(toml, &[])
}

fn load_with(toml: &str, environment: &[(&str, &str)]) -> Result<Config, ConfigError> {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(toml.as_bytes()).unwrap();
    Config::load(Some(file.path()), &environment.iter().copied().collect(), Overrides::default())
}

/// The error message for this file and these environment variables, which must be one line.
fn error_message(toml: &str, environment: &[(&str, &str)]) -> String {
    let message = load_with(toml, environment).unwrap_err().to_string();
    assert!(!message.contains('\n'), "more than one line: {message:?}");
    message
}

fn default_config() -> Config {
    Config::load(None, &Environment::default(), Overrides::default()).unwrap()
}

/// The configuration of node `a` in a cluster of three.
const THREE: &str = r#"
[node]
name = "a"
[cluster]
voters = ["a", "b", "c"]
key_file = "k"
[peer]
listen = "127.0.0.1:7117"
"#;

#[test]
fn with_nothing_set_a_node_is_alone() {
    let config = default_config();
    assert!(config.is_alone());
    assert_eq!(config.node.name.as_str(), "node");
    assert_eq!(config.node.data_dir, Path::new("./outrigger-data"));
    let socket = SocketConfig {
        path: "./outrigger.sock".into(),
        mode: 0o660,
        replies_size_max: crate::api::REPLIES_BYTES_MAX,
        replies_total_size_max: crate::api::REPLIES_TOTAL_BYTES_MAX,
    };
    assert_eq!(config.socket, socket);
    assert_eq!(config.admin.listen.to_string(), "127.0.0.1:9464");
    assert_eq!(config.cluster.voters, std::slice::from_ref(&config.node.name));
    assert_eq!((config.cluster.replication_factor, &config.cluster.identity), (None, &None));
    assert_eq!(config.store.value_size_max, 8 * 1024 * 1024);
    assert_eq!(config.store.key_size_max, 16 * 1024);
    assert_eq!((config.store.outbox_entries_max, config.store.outbox_size_max), (10_000, 64 * 1024 * 1024));
    assert_eq!(config.store.idle_evict_after, Duration::from_secs(600));
    assert_eq!(config.store.unused_drop_after, Duration::from_secs(3600));
    assert_eq!(config.timeouts.propose, Duration::from_secs(2));
}

#[test]
fn the_documented_file_is_the_defaults_and_names_every_key() {
    let text = include_str!("../../config/outrigger.toml");
    assert_eq!(load(text).unwrap(), default_config());
    // Collect the keys that the file sets or shows in a comment, including those in the inline table `tls`. `KEYS` lists all there are.
    let mut section = "";
    let mut named = Vec::new();
    for line in text.lines() {
        if let Some(name) = line.strip_prefix('[') {
            section = name.trim_end_matches(']');
        } else if let Some((key, value)) = line.trim_start_matches("# ").split_once(" = ") {
            named.push(format!("{section}.{key}"));
            if key == "tls" {
                let inner = value.trim_matches(['{', '}', ' ']).split(", ");
                named.extend(inner.map(|pair| format!("{section}.tls.{}", pair.split(' ').next().unwrap())));
            }
        }
    }
    for key in KEYS {
        assert!(named.iter().any(|name| name == key.path), "{} is not documented", key.path);
    }
}

#[test]
fn the_environment_overrides_the_file_and_flags_override_both() {
    let environment = [("OUTRIGGER__NODE__NAME", "b"), ("OUTRIGGER__CLUSTER__VOTERS", "a, b,c"), ("OTHER", "x")];
    assert_eq!(load_with(THREE, &environment).unwrap().node.name.as_str(), "b");

    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(THREE.as_bytes()).unwrap();
    let flags = Overrides::default()
        .text("node.name", Some("c".to_owned()))
        .text("node.data_dir", None)
        .list("peer.seeds", vec!["h:1".to_owned()]);
    let config = Config::load(Some(file.path()), &environment.into_iter().collect(), flags).unwrap();
    assert_eq!(config.node.name.as_str(), "c");
    assert_eq!(config.peer.seeds, ["h:1"]);
}

#[test]
fn the_replication_factor_is_read_from_every_layer_and_zero_means_all() {
    let of =
        |toml: &str, environment: &[(&str, &str)]| load_with(toml, environment).unwrap().cluster.replication_factor;
    let three = THREE.replace("voters", "replication_factor = 3\nvoters");
    assert_eq!((of(THREE, &[]), of(&three, &[])), (None, Some(3)));
    // A factor above the number of voters is valid, as more voters may be added.
    let variable = |value| [("OUTRIGGER__CLUSTER__REPLICATION_FACTOR", value)];
    assert_eq!((of(&three, &variable("255")), of(&three, &variable("0"))), (Some(255), None));
    assert!(
        error_message(&three, &variable("three"))
            .contains("environment variable OUTRIGGER__CLUSTER__REPLICATION_FACTOR")
    );
    let flags = Overrides::default().text("cluster.replication_factor", Some("5".to_owned()));
    let config = Config::load(None, &variable("3").into_iter().collect(), flags).unwrap();
    assert_eq!(config.cluster.replication_factor, Some(5));
    let wrong = Overrides::default().text("cluster.replication_factor", Some("-3".to_owned()));
    let error = Config::load(None, &Environment::default(), wrong).unwrap_err().to_string();
    assert!(error.contains("flag --replication-factor") && error.contains("\"-3\""), "{error}");
    assert_eq!(load(&load(&three).unwrap().to_toml()).unwrap().cluster.replication_factor, Some(3));
}

#[test]
fn every_error_names_the_key_the_value_and_what_is_expected() {
    for (toml, parts) in [
        ("[node]\nname = \"-a\"", &["node.name", "\"-a\"", "letter or digit first"] as &[&str]),
        ("[node]\nname = 3", &["node.name", "got 3"]),
        ("[node]\nnam = \"a\"", &["unknown key node.nam", "did you mean node.name"]),
        ("[knots]\nx = 1", &["unknown key knots", "sections are"]),
        ("node = 1", &["node", "got 1", "want a table"]),
        ("[node\nname = 1", &["line 1", "not TOML"]),
        ("[socket]\nbrowser = true", &["socket.browser", "socket.listen"]),
        ("[socket]\nbrowser = 1", &["socket.browser", "true or false"]),
        ("[socket]\nmode = \"0999\"", &["socket.mode", "0999", "octal"]),
        ("[socket]\nmode = \"07777\"", &["socket.mode", "octal"]),
        ("[socket]\nreplies_size_max = \"0\"", &["socket.replies_size_max", "a size from 1B to"]),
        ("[socket]\nreplies_total_size_max = 0", &["socket.replies_total_size_max", "256MiB"]),
        ("[socket]\nmode = \"+660\"", &["socket.mode", "octal"]),
        ("[peer]\nseeds = [\"a\"]", &["peer.seeds", "host:port", "\"a\""]),
        ("[peer]\nseeds = [\"a:0\"]", &["peer.seeds", "host:port"]),
        ("[peer]\nseeds = [1]", &["peer.seeds", "[1]", "list"]),
        ("[peer]\nlisten = \"localhost\"", &["peer.listen", "localhost", "IP:port"]),
        ("[peer]\nadvertise = \"0.0.0.0:1\"", &["peer.advertise", "0.0.0.0:1", "dial"]),
        ("[store]\nvalue_size_max = \"65MiB\"", &["store.value_size_max", "65MiB", "64MiB"]),
        ("[store]\nkey_size_max = \"0\"", &["store.key_size_max", "64KiB"]),
        ("[store]\noutbox_entries_max = -1", &["store.outbox_entries_max", "-1", "0 to 1000000"]),
        ("[store]\noutbox_entries_max = [\"1\"]", &["store.outbox_entries_max", "0 to 1000000"]),
        ("[store]\noutbox_size_max = \"2GiB\"", &["store.outbox_size_max", "1GiB"]),
        ("[store]\ndurability = \"maybe\"", &["store.durability", "maybe", "\"fsync\" or \"os\""]),
        ("[timeouts]\npropose = \"61s\"", &["timeouts.propose", "61s", "1ms to 1m"]),
        ("[timeouts]\npropose = \"0s\"", &["timeouts.propose", "0s"]),
        ("[cluster]\nvoters = [\"node\", \"b\", \"node\"]", &["cluster.voters", "node stands twice"]),
        ("[cluster]\nvoters = [\"b\", \"c\"]", &["node.name", "got \"node\"", "[\"b\", \"c\"]"]),
        ("[cluster]\nvoters = [\"node\", \"b\"]", &["cluster.key_file", "cluster.tls", "prove to each other"]),
        ("[cluster]\nreplication_factor = 256", &["cluster.replication_factor", "256", "1 to 255", "0 for all"]),
        ("[cluster]\nreplication_factor = -1", &["cluster.replication_factor", "-1", "1 to 255"]),
        ("[cluster]\nreplication_factor = \"all\"", &["cluster.replication_factor", "\"all\"", "0 for all"]),
        ("[cluster]\nreplication_factor = [3]", &["cluster.replication_factor", "[3]", "1 to 255"]),
        ("[cluster]\ntls = { ca = \"x\" }", &["cluster.tls", "cluster.tls.cert and cluster.tls.key"]),
        ("[cluster]\ntls = \"x\"", &["cluster.tls", "want a table"]),
        ("[cluster]\nkey_file = \"k\"\ntls = { ca = \"x\" }", &["cluster.key_file", "not both"]),
        ("[cluster]\nid = \"\"", &["cluster.id", "\"\""]),
    ] {
        let message = error_message(toml, &[]);
        for part in parts {
            assert!(message.contains(part), "{toml:?} gave {message:?}, which lacks {part:?}");
        }
    }
}

#[test]
fn unknown_variables_are_errors_too() {
    let message = error_message("", &[("OUTRIGGER__NODE__NANE", "a")]);
    assert!(message.contains("environment variable OUTRIGGER__NODE__NANE") && message.contains("node.name"));
    assert!(error_message("", &[("OUTRIGGER__node__name", "a")]).contains("unknown key"));
    assert!(error_message("", &[("OUTRIGGER__NODE__NAME", "")]).contains("node.name: got \"\""));
}

#[test]
fn a_missing_file_is_named() {
    let error = Config::load(Some(Path::new("/no/such.toml")), &Environment::default(), Overrides::default());
    assert!(error.unwrap_err().to_string().contains("/no/such.toml"));
}

#[test]
fn the_advertised_address_is_one_that_peers_can_dial() {
    assert_eq!(load(THREE).unwrap().peer.advertise, "127.0.0.1:7117");
    let everywhere = THREE.replace("127.0.0.1", "0.0.0.0");
    let message = error_message(&everywhere, &[]);
    assert!(message.contains("peer.advertise") && message.contains("POD_IP"), "{message}");
    assert_eq!(load_with(&everywhere, &[("POD_IP", "10.1.2.3")]).unwrap().peer.advertise, "10.1.2.3:7117");
    assert!(error_message(&everywhere, &[("POD_IP", "fd00::7")]).contains("want \"[::]:7117\""));
    assert_eq!(
        load_with(&everywhere, &[("POD_IP", "fd00::7"), ("OUTRIGGER__PEER__LISTEN", "[::]:7117")])
            .unwrap()
            .peer
            .advertise,
        "[fd00::7]:7117"
    );
    assert!(error_message(&everywhere, &[("POD_IP", "pod-7")]).contains("POD_IP"));
    let named = [("OUTRIGGER__PEER__ADVERTISE", "a.app.svc:7117")];
    assert_eq!(load_with(&everywhere, &named).unwrap().peer.advertise, "a.app.svc:7117");
}

#[test]
fn a_socket_path_longer_than_the_system_takes_is_refused() {
    let at_limit = format!("[socket]\npath = \"{}\"", "s".repeat(SOCKET_PATH_BYTES_MAX));
    assert!(load(&at_limit).is_ok());
    // One byte more than the limit of 107.
    let message = error_message(&at_limit.replacen("= \"s", "= \"ss", 1), &[]);
    assert!(message.contains("socket.path") && message.contains("107"), "{message}");
}

#[test]
fn what_is_printed_reads_back_the_same() {
    let pem = "[node]\ndata_dir = 'a \"b\\c'\n[cluster]\ntls = { ca = \"1\", cert = \"2\", key = \"3\" }\n\
               [store]\nvalue_size_max = \"1001B\"\ndurability = \"os\"\nidle_evict_after = \"90s\"\n[socket]\nmode = \"0o7\"";
    for config in [default_config(), load(THREE).unwrap(), load(pem).unwrap()] {
        assert_eq!(load(&config.to_toml()).unwrap(), config);
    }
}

/// A value as TOML text: any string, something like a duration or size, a list with an address, a number, or a wrong type.
fn any_value() -> impl Strategy<Value = String> {
    prop_oneof![
        any::<String>().prop_map(|text| toml::Value::String(text).to_string()),
        "[0-9.+-]{1,12}(s|ms|m|h|years|MiB|KB|)".prop_map(|text| toml::Value::String(text).to_string()),
        "\\[?[a-z0-9.:]{0,9}\\]?:[0-9]{0,6}".prop_map(|text| format!("[{}]", toml::Value::String(text))),
        any::<i64>().prop_map(|number| number.to_string()),
        Just("{ a = 1 }".to_owned()),
        Just("[[], 1.5, 1979-05-27]".to_owned()),
    ]
}

proptest! {
    #[test]
    fn no_file_panics(text in any::<String>()) {
        if let Err(error) = load(&text) {
            prop_assert!(!error.to_string().contains('\n'), "{error}");
        }
    }

    #[test]
    fn no_value_panics(key in 0..KEYS.len(), value in any_value(), variable in any::<String>()) {
        let (section, name) = KEYS[key].path.split_once('.').unwrap();
        if let Err(error) = load(&format!("{section}.{name} = {value}")) {
            prop_assert!(!error.to_string().contains('\n'), "{error}");
        }
        // The same through the environment: any value for the key's variable, and a variable of any name.
        let variable_name = format!("OUTRIGGER__{}", KEYS[key].path.to_uppercase().replace('.', "__"));
        let environment = [(variable_name, variable.clone()), (format!("OUTRIGGER__{variable}"), value)];
        for pair in environment {
            if let Err(error) = Config::load(None, &[pair].into_iter().collect(), Overrides::default()) {
                prop_assert!(!error.to_string().contains('\n'), "{error}");
            }
        }
    }

    #[test]
    fn what_loads_prints_and_loads_again(key in 0..KEYS.len(), value in any_value()) {
        let toml = format!("{} = {value}", KEYS[key].path);
        if let Ok(config) = load(&toml) {
            prop_assert_eq!(load(&config.to_toml()).unwrap(), config);
        }
    }
}

const ACCESS: &str = r#"
[access]
rules = [
    { uid = 1000, orgs = ["*"], allow = "write" },
    { gid = [7, 8], token_file = "t \"x", orgs = ["acme", "team-*"], namespaces = "pub", allow = "read" },
    { anyone = true, orgs = ["_"], allow = "read" },
    { uid = 0, admin = true },
]
[[limits.orgs]]
org = "acme"
bytes_max = "1GiB"
[[limits.orgs]]
org = "*"
requests_per_second_max = 100
"#;

#[test]
fn rules_and_limits_are_lists_of_tables() {
    let config = load(ACCESS).unwrap();
    assert_eq!((config.access.len(), config.limits.len()), (4, 2));
    assert_eq!((&config.access[1].gids[..], &config.access[3].orgs[..]), (&[7, 8][..], &[][..]));
    assert_eq!(config.limits[0].bytes_max, Some(1024 * 1024 * 1024));
    assert_eq!(load(&config.to_toml()).unwrap(), config, "{}", config.to_toml());
    // Helm writes whole numbers as floats.
    let by_helm = load("[[access.rules]]\nuid = 1000.0\ngid = [7.0]\nadmin = true").unwrap();
    assert_eq!((&by_helm.access[0].uids[..], &by_helm.access[0].gids[..]), (&[1000][..], &[7][..]));
    let environment = [("OUTRIGGER__ACCESS__RULES", "[{ uid = 5, orgs = [\"*\"], allow = \"read\" }]")];
    let config = load_with(ACCESS, &environment).unwrap();
    assert_eq!((config.access.len(), &config.access[0].uids[..]), (1, &[5][..]));
}

/// An incomplete or malformed rule is refused: a missing field must not mean "all". Each case has a part of the expected error message.
#[test]
fn what_a_rule_leaves_out_never_widens_it() {
    for (rule, why) in [
        ("uid = 1000, allow = \"write\"", "orgs"),
        ("uid = 1000, orgs = [\"*\"]", "allows nothing"),
        ("orgs = [\"*\"], allow = \"read\"", "for whom"),
        ("uid = [], orgs = [\"*\"], allow = \"read\"", "uid"),
        ("uid = 1, orgs = [], allow = \"read\"", "orgs"),
        ("uid = 1, orgs = [\"a\"], namespaces = [], allow = \"read\"", "namespaces"),
        ("uid = 1, namespaces = [\"a\"], admin = true", "namespaces without orgs"),
        ("uid = 1, anyone = true, admin = true", "anyone"),
        ("uid = 1, orgs = [\"a/b\"], allow = \"read\"", "a/b"),
        ("uid = 1, orgs = [\"outrigger.system\"], allow = \"read\"", "outrigger.system"),
        ("uid = 1, orgs = [\"a\"], allow = \"all\"", "\"all\\\""),
        ("uid = -1, admin = true", "uid"),
        ("uid = 1.5, admin = true", "uid"),
        ("uid = \"root\", admin = true", "uid"),
        ("uid = 1, admin = \"yes\"", "boolean"),
        ("uid = 1, admim = true", "admim"),
        ("token_file = \"\", admin = true", "token_file"),
    ] {
        let message = error_message(&format!("[access]\nrules = [{{ uid = 1, admin = true }}, {{ {rule} }}]"), &[]);
        assert!(message.contains("access.rules, table 2"), "{rule}: {message}");
        assert!(message.contains(why), "{rule}: {message}");
    }
    for (limits, why) in [
        ("[{ org = \"a\" }]", "limits nothing"),
        ("[{ org = \"a\", bytes_max = \"much\" }]", "much"),
        ("[{ org = \"a\", requests_per_second_max = 0 }]", "1 or more"),
        ("[{ bytes_max = \"1B\" }]", "org"),
        ("[\"a\"]", "tables"),
        ("3", "tables"),
    ] {
        let message = error_message(&format!("[limits]\norgs = {limits}"), &[]);
        assert!(message.contains("limits.orgs") && message.contains(why), "{limits}: {message}");
    }
    for text in ["[{ uid = 1 ", "x", "[]\nother = 1", ""] {
        assert!(error_message("", &[("OUTRIGGER__ACCESS__RULES", text)]).contains("access.rules"), "{text:?}");
    }
}

#[test]
fn defaults_scale_with_the_memory_limit_and_explicit_settings_do_not() {
    let load = |limit, variables: &[(&str, &str)]| {
        let mut environment: Environment = variables.iter().copied().collect();
        environment.memory_limit = limit;
        Setup::load(None, &environment, Overrides::default())
    };
    // In MiB: the memory limit, the row cache, and the bound on all waiting replies.
    let mib = |Setup { config, memory_max, .. }: &Setup| {
        (memory_max.map(|bytes| bytes >> 20), config.store.cache_size >> 20, config.socket.replies_total_size_max >> 20)
    };
    assert_eq!(mib(&load(None, &[]).unwrap()), (None, 32, 256));
    assert_eq!(mib(&load(Some(256 << 20), &[]).unwrap()), (Some(256), 8, 48));
    let set = [("OUTRIGGER__NODE__MEMORY_MAX", "512MiB"), ("OUTRIGGER__STORE__CACHE_SIZE", "100MiB")];
    let setup = load(Some(256 << 20), &set).unwrap();
    assert_eq!(mib(&setup), (Some(512), 100, 96));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, setup.to_toml()).unwrap();
    assert_eq!(Setup::load(Some(file.path()), &Environment::default(), Overrides::default()).unwrap(), setup);
    let error_message = load(None, &[("OUTRIGGER__NODE__MEMORY_MAX", "1MiB")]).unwrap_err().to_string();
    assert!(error_message.contains("node.memory_max") && error_message.contains("at least 64MiB"), "{error_message}");
}

#[test]
fn a_size_may_be_a_number_of_bytes() {
    let sizes = |memory, cache| load(&format!("node.memory_max = {memory}\nstore.cache_size = {cache}")).unwrap();
    assert_eq!(sizes("536870912", "1_048_576"), sizes("'512MiB'", "'1MiB'"));
    assert!(error_message("node.memory_max = 512", &[]).contains("at least 64MiB"));
}

#[test]
fn a_memory_limit_below_the_figure_in_use_is_reported() {
    let warns = |memory_max, limit| {
        let mut environment = Environment::default();
        environment.memory_limit = limit;
        Setup { memory_max, ..default_config().into() }.memory_warning(&environment).is_some()
    };
    assert!(warns(Some(2 << 30), Some(1 << 30)) && warns(None, Some(1 << 30)));
    assert!(!warns(Some(1 << 30), Some(1 << 30)) && !warns(Some(1 << 30), None));
}
