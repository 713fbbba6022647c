//! Valid and invalid configuration files, and the wording of their errors.

use std::path::Path;

use outrigger_input::{Key, Table, key_table, parse_config as parse, read_config};

use super::settings::{self, AutoRejoin, ClusterSettings};
use super::*;

const AGENT: &str = "data_dir = \"/d\"\nlisten = \"127.0.0.1:7001\"\n\n";

const CLUSTER: &str = r#"name = "c"
segments_per_host = 1
coordinator.host = "sdw1"
coordinator.data_dir = "/data/coordinator"
data_dirs = ["/data/primary"]
mirror_data_dirs = ["/data/mirror"]
"#;
const HOSTS: &str = r#"
[[host]]
name = "sdw1"
addresses = ["10.0.0.1"]
agent = "10.0.0.1:7070"

[[host]]
name = "sdw2"
addresses = ["10.0.0.2"]
agent = "10.0.0.2:7070"
"#;

/// Parses the file of a cluster, with more keys for the cluster and for its last host.
fn cluster(more: &str, of_host: &str) -> Result<ClusterConfig, String> {
    let text = format!("{CLUSTER}{more}\n{HOSTS}{of_host}\n");
    parse(Path::new("c.toml"), &text).map_err(|error| error.to_string())
}

fn agent(more: &str) -> Result<AgentConfig, String> {
    parse(Path::new("a.toml"), &format!("{AGENT}{more}")).map_err(|error| error.to_string())
}

#[test]
fn unknown_keys_report_their_line_and_the_closest_match() {
    let error = agent("\nstop_timeout_ms = 5\n").unwrap_err();
    assert_eq!(error, "a.toml: line 5: unknown key stop_timeout_ms; did you mean stop_timeout?");
    let error = agent("[xyz]\nx = 1").unwrap_err();
    assert!(
        error.starts_with("a.toml: line 4: unknown key xyz; the keys are data_dir,"),
        "{error}"
    );
}

#[test]
fn invalid_values_report_their_line() {
    for (more, expected) in [
        ("stop_timeout = \"1ms\"", "a.toml: line 4: stop_timeout: 1ms is less than 100ms"),
        ("\n\ndata_roots = [\"here\"]", "a.toml: line 6: data_roots: \"here\" is not an absolute"),
        ("plaintext = \"a\"", "a.toml: line 4: plaintext: invalid type"),
        ("plaintext = ", "a.toml: line 4: "),
        ("log = \"warning\"", "a.toml: line 4: log: \"warning\" is no level"),
        ("tls = \"~/tls\"", "a.toml: line 4: tls: the path begins with `~`"),
        ("[tcp]\nkeepalive = 10", "a.toml: line 5: tcp.keepalive: invalid type"),
    ] {
        let error = agent(more).unwrap_err();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn a_missing_key_is_named() {
    let error = parse::<AgentConfig>(Path::new("a.toml"), "data_dir = \"d\"").unwrap_err();
    assert!(error.to_string().contains("missing field `listen`"), "{error}");
}

/// Returns the lines that give these keys their documented defaults.
fn defaults_of(keys: impl Iterator<Item = Key>) -> String {
    let line = |key: Key| {
        let default = key.default.filter(|default| default != "none")?;
        Some(format!("{} = {default}\n", key.name.trim_start_matches("host.")))
    };
    keys.filter_map(line).collect()
}

#[test]
fn documented_agent_defaults_are_the_defaults() {
    let defaults = defaults_of(Key::flatten(AgentConfig::keys()).into_iter());
    assert_eq!(agent(&defaults).unwrap(), agent("").unwrap());
}

#[test]
fn a_cluster_file_takes_every_setting_of_a_replica() {
    let config = cluster("compress = \"on\"\nslot_max_age = \"1h\"", "").unwrap();
    let replica: outrigger_node::ReplicaSettings = settings::listed_settings(&config.settings());
    assert_eq!(replica.compress, outrigger_wal::Compress::On);
    assert_eq!(replica.slot_max_age.as_secs(), 3_600);
}

#[test]
fn documented_cluster_defaults_are_the_defaults() {
    let defaults = |of_host: bool| -> String {
        defaults_of(Key::flatten(ClusterConfig::keys()).into_iter().filter(|key| {
            key.name.starts_with("host.") == of_host && key.name != "mirror_data_dirs"
        }))
    };

    let given = cluster(&defaults(false), &defaults(true)).unwrap();
    let bare = cluster("", "").unwrap();
    assert_eq!(given.layout_request(), bare.layout_request());
    assert_eq!(
        (given.segment_bytes, given.archive_options()),
        (bare.segment_bytes, bare.archive_options())
    );
    assert_eq!(
        settings::listed_settings::<ClusterSettings>(&given.settings()),
        ClusterSettings::default()
    );

    let standby = "standby = { host = \"sdw2\", data_dir = \"/data/standby\" }";
    let config = cluster(standby, "rack = \"r\"\nstorage = \"s\"").unwrap();
    let shape = config.layout_request();
    assert_eq!(shape.standby.unwrap().host, "sdw2");
    assert_eq!(shape.hosts[1].storage.as_deref(), Some("s"));
    assert_eq!(shape.hosts[1].agent_port, Some(7070));
}

#[test]
fn every_documented_cluster_key_is_accepted() {
    // If the type lacked a key of the table, this file would have an unknown key.
    for key in Key::flatten(ClusterConfig::keys()) {
        let (table, name) = key.name.rsplit_once('.').unwrap_or(("", &key.name));
        let text = match table {
            "" => format!("{name} = []\n"),
            "host" => format!("[[host]]\n{name} = 3.5\n"),
            table => format!("{table}.{name} = 3.5\n"),
        };
        let error = parse::<ClusterConfig>(Path::new("c.toml"), &text).unwrap_err().to_string();
        assert!(!error.contains("unknown"), "{error}");
    }
}

#[test]
fn unknown_table_keys_report_their_line_and_the_closest_match() {
    for (more, of_host, expected) in [
        (
            "mirorring = \"group\"",
            "",
            "c.toml: line 7: unknown key mirorring; did you mean mirroring?",
        ),
        (
            "",
            "adresses = []",
            "c.toml: line 18: unknown key host.adresses; did you mean host.addresses?",
        ),
        (
            "",
            "zone = 1",
            "c.toml: line 18: unknown key host.zone; the keys are name, addresses, agent,",
        ),
        (
            "standby = { host = \"sdw2\", port = 7000 }",
            "",
            "c.toml: line 7: unknown key standby.port; the keys are host, data_dir",
        ),
        ("", "[[hosts]]\nname = \"x\"", "c.toml: line 18: unknown key hosts; did you mean host?"),
        ("[port_base]\nx = 1", "", "c.toml: line 7: port_base: expected a whole number"),
    ] {
        let error = cluster(more, of_host).unwrap_err();
        assert!(error.starts_with(expected), "{error}\n{expected}");
    }
}

#[test]
fn invalid_cluster_values_report_key_and_line() {
    for (more, of_host, expected) in [
        ("mirroring = \"grup\"", "", "line 7: mirroring: \"grup\" is not one of `group`"),
        ("port_base = 70000", "", "line 7: port_base: \"70000\" is not a whole number up to 65535"),
        ("block_hosts = 1\nmirroring = \"block\"", "", "line 7: block_hosts: 1 is not between 2"),
        ("segment_bytes = 7", "", "line 7: segment_bytes: 7 is not a power of two"),
        (
            "\nauto_rejoin = \"after lunch\"",
            "",
            "line 8: auto_rejoin: \"after lunch\" is not `manual`",
        ),
        ("auto_rejoin = \"after 25h\"", "", "line 7: auto_rejoin: \"after 25h\" is not `manual`"),
        ("fts_probe_interval = \"1ms\"", "", "line 7: fts_probe_interval: 1ms is not between 10"),
        ("fts_probe_retries = 101", "", "line 7: fts_probe_retries: 101 is not between 0 and 100"),
        (
            "standby = { host = \"sdw3\", data_dir = \"/d\" }",
            "",
            "line 7: standby.host: \"sdw3\" is not the name of a [[host]]",
        ),
        ("standby = { host = \"sdw2\" }", "", "line 7: standby: missing field `data_dir`"),
        ("archive = \"file:///a//b\"", "", "line 7: archive: \"file:///a//b\" has a doubled slash"),
        (
            "",
            "[[host]]\nname = \"x\"\naddresses = [\"a\"]\nagent = \"http://a:1\"",
            "line 21: host.agent: \"http://a:1\" is not host:port",
        ),
        ("", "rack = \"\"", "line 18: host.rack: is empty"),
        (
            "",
            "[[host]]\nname = \"sdw1\"\naddresses = [\"a\"]\nagent = \"a:1\"",
            "line 19: host.name: host sdw1 is listed twice",
        ),
        (
            "",
            "[[host]]\nname = \"../x\"\naddresses = [\"a\"]\nagent = \"a:1\"",
            "line 19: host.name: host name \"../x\": use letters",
        ),
        (
            "",
            "[[host]]\nname = \"x\"\naddresses = [\"10.0.0.1\"]\nagent = \"a:1\"",
            "line 20: host.addresses: address 10.0.0.1 is given for sdw1 and again for x",
        ),
        ("mirroring = \"rack\"", "", "line 10: host.name: host sdw1 has no rack"),
        ("", "segments = \"no\"", "line 18: host.segments: invalid type"),
        (
            "",
            "[[host]]\nname = \"x\"\naddresses = [\"10.0.0.3:70\"]\nagent = \"10.0.0.3:70\"",
            "line 20: host.addresses: \"10.0.0.3:70\" is not an address",
        ),
        (
            "",
            "[[host]]\nname = \"x\"\naddresses = [\"a\"]\nagent = \"a\"",
            "line 21: host.agent: \"a\" is not host:port",
        ),
        (
            "",
            "[[host]]\nname = \"x\"\naddresses = [\"a\"]\nagent = \"10.0.0.2:7070\"",
            "line 21: host.agent: 10.0.0.2:7070 is already the agent of host sdw2",
        ),
        ("", "[[host]]\nname = \"x\"", "line 18: host: missing field `addresses`"),
    ] {
        let error = cluster(more, of_host).unwrap_err();
        assert!(error.starts_with(&format!("c.toml: {expected}")), "{error}\n{expected}");
    }
}

#[test]
fn an_agent_can_have_an_address_on_each_network() {
    let third = |agent: &str| {
        cluster("", &format!("[[host]]\nname = \"x\"\naddresses = [\"a\"]\nagent = {agent}"))
    };
    let config = third("[\"10.0.0.3:7070\", \"10.0.1.3:7070\"]").unwrap();
    assert_eq!(config.hosts[2].agent, ["10.0.0.3:7070", "10.0.1.3:7070"]);
    assert_eq!(config.hosts[1].agent, ["10.0.0.2:7070"]);
    assert_eq!(config.layout_request().hosts[2].agent_port, Some(7070));

    let many: Vec<_> = (0..17).map(|host| format!("10.0.9.{host}:7070")).collect();
    for (agent, expected) in [
        ("[]", "line 21: host.agent: no address is given"),
        ("[\"a:1\", \"b\"]", "line 21: host.agent: \"b\" is not host:port"),
        (
            "[\"a:1\", \"b:2\"]",
            "line 21: host.agent: all addresses of an agent must have the \
             same port",
        ),
        (
            "[\"a:7070\", \"10.0.0.2:7070\"]",
            "line 21: host.agent: 10.0.0.2:7070 is already the agent of host sdw2",
        ),
        ("[\"a:1\", \"a:1\"]", "line 21: host.agent: a:1 is already the agent of host x"),
        (&format!("{many:?}"), "line 21: host.agent: 17 addresses; use 16 at most"),
    ] {
        let error = third(agent).unwrap_err();
        assert!(error.starts_with(&format!("c.toml: {expected}")), "{error}\n{expected}");
    }
}

#[test]
fn mirrors_require_data_dirs() {
    let text = format!("{CLUSTER}{HOSTS}").replace("mirror_data_dirs = [\"/data/mirror\"]\n", "");
    let error = parse::<ClusterConfig>(Path::new("c.toml"), &text).unwrap_err().to_string();
    assert!(
        error.starts_with("c.toml: mirror_data_dirs: 0 directories; give one for all"),
        "{error}"
    );

    let text = format!("mirroring = \"none\"\n{text}");
    parse::<ClusterConfig>(Path::new("c.toml"), &text).unwrap();
}

#[test]
fn a_rejoin_policy_has_a_time_with_its_unit() {
    use std::time::Duration;

    let policy = |text: &str| {
        let config = cluster(&format!("auto_rejoin = {text:?}"), "").unwrap();
        settings::listed_settings::<ClusterSettings>(&config.settings()).auto_rejoin
    };
    assert_eq!(policy("manual"), AutoRejoin::Manual);
    assert_eq!(policy("immediate"), AutoRejoin::After(Duration::ZERO));
    assert_eq!(policy("after 30s"), AutoRejoin::After(Duration::from_secs(30)));
    assert_eq!(policy("after 250ms"), AutoRejoin::After(Duration::from_millis(250)));
    assert_eq!(policy("after 24h"), AutoRejoin::After(Duration::from_secs(86_400)));

    for wrong in
        ["", "after", "after 30", "after s", "after -1s", "Manual", "after 99999999999999999999s"]
    {
        assert!(cluster(&format!("auto_rejoin = {wrong:?}"), "").is_err(), "{wrong}");
    }
}

/// With `UPDATE_DOCS=1`, the tables are written instead of compared.
#[test]
fn the_reference_is_derived_from_the_definitions() {
    use outrigger_node::ReplicaSettings;
    use outrigger_node::internals::settings::{Setting, Settings};

    let keys = |table: Vec<Setting>| table.into_iter().map(Key::from).collect::<Vec<_>>();
    let mut layout = ClusterConfig::keys();
    layout.truncate(layout.len() - settings::settings_table().len());

    let tables = [
        keys(ReplicaSettings::table()),
        keys([ClusterSettings::table(), settings::StoreSettings::table()].concat()),
        layout,
        AgentConfig::keys(),
    ];

    let mut tables = tables.into_iter().map(key_table);
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operating/settings.md");
    let page = std::fs::read_to_string(path).unwrap();

    let mut derived = String::new();
    let (generated, rest) = page.split_at(page.find("## outrigger-pg\n").unwrap());
    for line in generated.split_inclusive('\n').filter(|line| !line.starts_with("| `")) {
        derived.push_str(line);
        if line.starts_with("|---") {
            derived.push_str(&tables.next().unwrap());
        }
    }
    derived.push_str(rest);

    assert_eq!(tables.next(), None);
    if std::env::var_os("UPDATE_DOCS").is_some() {
        return std::fs::write(path, derived).unwrap();
    }
    assert_eq!(page, derived, "run this test with UPDATE_DOCS=1");
}

#[test]
fn the_example_of_an_agent_file_is_accepted() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/agent.toml");
    let config: AgentConfig = read_config(&path).unwrap();
    assert_eq!(config.listen, ["0.0.0.0:7070"]);
}
