//! Real processes: `outrigger kv serve` in front of a cluster.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::process::Command;

use outrigger_kv::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use outrigger_testkit::{Process, TIMEOUT, eventually};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::hosts::{Hosts, STANDBY, TOLERANT};

#[test]
fn the_gateway_serves_rows_and_hostile_requests_change_nothing() {
    let cluster = Hosts::empty_cluster(2, 2, TOLERANT);
    let gateway = Gateway::start(&cluster, "--timeout 60");

    let longest = "m".repeat(MAX_KEY_BYTES);
    for key in ["a", "a/../b+c", "gone", &longest, "%ff"] {
        assert_eq!(gateway.put(key, "1").0, 204);
    }
    assert_eq!(gateway.ask("DELETE /row?key=gone").0, 204);
    assert_eq!(gateway.ask("GET /row?key=gone").0, 404);
    assert_eq!(gateway.ask("GET /row?key=a"), (200, "1".to_owned()));

    // The first value exceeds only the limit that follows from this cluster's small segments.
    for bytes in [900_000, 20 << 20] {
        assert_eq!(gateway.put("a", &"x".repeat(bytes)).0, 413);
    }
    assert_eq!(gateway.put(&format!("{longest}m"), "2").0, 413);
    assert_eq!(gateway.put(&longest.repeat(2), "2").0, 414);

    for key in ["a&sync=local", "a&key=b", "a&", "a%", "a%+1", "a b"] {
        assert_eq!(gateway.put(key, "2").0, 400, "{key}");
    }
    for line in ["DELETE /row", "GET /row/a", "GET /rows?limit=0", "GET /rows?key=a", "\0"] {
        assert_eq!(gateway.ask(line).0, 400, "{line}");
    }
    for line in ["POST /row?key=a", "OPTIONS /row?key=a", "DELETE /rows"] {
        assert_eq!(gateway.ask(line).0, 405, "{line}");
    }

    let endless_chunk = format!("fffffff\r\n{}", "x".repeat(MAX_VALUE_BYTES + 1));
    let endless_header = format!("Cookie: {}", "x".repeat(1 << 20));
    for (headers, body, status) in [
        ("Content-Length: 1\r\nHost: rebound.example", "2", 421),
        ("Content-Length: 1\r\nIf-Match: 1", "2", 400),
        ("Content-Length: 1\r\nContent-Range: bytes 1-1/2", "2", 400),
        ("Content-Length: 1\r\nContent-Length: 2", "22", 400),
        ("Host: localhost", "2", 411),
        ("Transfer-Encoding: chunked", "1\r\n2\r\nnonsense\r\n", 400),
        ("Transfer-Encoding: chunked", &endless_chunk, 413),
        (&endless_header, "", 431),
    ] {
        let sent = gateway.send(&format!("PUT /row?key=a HTTP/1.1\r\n{headers}\r\n\r\n{body}"));
        assert_eq!(answer(sent).0, status, "{headers:.80}");
    }

    let half = "PUT /row?key=a HTTP/1.1\r\nContent-Length: 2\r\n\r\n2";
    let cut_short = gateway.send(half);
    cut_short.shutdown(Shutdown::Write).unwrap();
    assert_eq!(answer(cut_short).0, 400);

    let impatient = Gateway::start(&cluster, "--timeout 0.1");
    for slow in [half, "DELETE /row?key=a HTTP/1.1\r\n"] {
        assert_eq!(answer(impatient.send(slow)).0, 408);
    }

    let mut rows = Vec::new();
    let mut page = json!({ "next": "/rows?limit=1" });
    while let Some(next) = page["next"].as_str() {
        let (status, body) = gateway.ask(&format!("GET {next}"));
        assert_eq!(status, 200, "{body}");
        page = serde_json::from_str(&body).unwrap();
        rows.extend(page["rows"].as_array().unwrap().clone());
    }

    let row = |key: &str| json!({ "key": key, "value": "1" });
    let binary = json!({ "key_base64": "/w==", "value": "1" });
    assert_eq!(rows, [row("a"), row("a/../b c"), row(&longest), binary]);
}

#[test]
#[ignore = "slow"]
fn a_client_that_half_closes_gets_its_answer() {
    let cluster = Hosts::empty_cluster(2, 2, TOLERANT);
    let gateway = Gateway::start(&cluster, "--timeout 60");
    let ask = |request| {
        let stream = gateway.send(request);
        stream.shutdown(Shutdown::Write).unwrap();
        answer(stream)
    };

    for _ in 0..10 {
        assert_eq!(ask("PUT /row?key=a HTTP/1.1\r\nContent-Length: 1\r\n\r\n1").0, 204);
        assert_eq!(ask("GET /row?key=a HTTP/1.1\r\n\r\n"), (200, "1".to_owned()));
    }
}

#[test]
#[ignore = "slow"]
fn an_idle_gateway_logs_when_it_loses_and_regains_its_cluster() {
    let cluster = Hosts::empty_cluster(2, 2, TOLERANT);
    let gateway = Gateway::start(&cluster, "--timeout 3 2>gateway.log");
    assert_eq!(gateway.put("a", "1").0, 204);

    let logs = |text: &str| {
        eventually(&format!("the gateway's last line has {text:?}"), || {
            cluster.shell("tail -n 1 gateway.log").ok().contains(text)
        });
    };

    // A stopped coordinator refuses connections, and a frozen one keeps them open.
    cluster.ask("stop -a").ok();
    logs("requests fail until the cluster is back: no primary answered");
    cluster.ask("start --cluster cluster.toml").ok();
    logs("has regained its cluster");

    cluster.signal(1, Signal::STOP);
    logs("requests fail until the cluster is back");
    cluster.signal(1, Signal::CONT);
    logs("has regained its cluster");

    let log = cluster.shell("cat gateway.log").ok();
    assert_eq!(log.matches("has lost its cluster").count(), log.matches("regained").count());
}

#[test]
#[ignore = "slow"]
fn the_gateway_stays_on_its_host_and_silent_clients_lock_nobody_out() {
    let hosts = Hosts::new(2, 2, "");
    hosts.expect_refusal("kv serve --listen 0.0.0.0:0", "not a loopback address");
    hosts.expect_refusal("kv serve --listen ./cluster.toml", "in use");

    // The second gateway finds the socket of the first, which was killed.
    for _ in 0..2 {
        let mut gateway = hosts.begin("kv serve --listen ./socket --timeout 0.1");
        gateway.read_until("listening");
        hosts.expect_refusal("kv serve --listen ./socket", "in use");
        assert_eq!(hosts.shell("stat -c %a socket").ok(), "700\n");

        let curl = "curl -si --unix-socket socket -X DELETE 'localhost/row?key=a'";
        assert!(hosts.shell(curl).ok().starts_with("HTTP/1.1 503"));
    }

    let gateway = Gateway::start(&hosts, "--timeout 0.1");
    let slow: Vec<_> = (0..300).map(|_| gateway.send("GET")).collect();
    assert_eq!(gateway.ask("GET /row?key=a").0, 503);
    drop(slow);

    // A silent connection takes no place, so a request needs none of them to be closed.
    let gateway = Gateway::start(&hosts, "--timeout 0.1");
    let silent: Vec<_> = (0..300).map(|_| gateway.send("")).collect();
    assert_eq!(gateway.ask("GET /row?key=a").0, 503);
    for stream in silent {
        stream.set_nonblocking(true).unwrap();
        assert!(stream.peek(&mut [0]).is_err(), "it was closed");
    }
}

#[test]
#[ignore = "slow"]
fn a_write_that_waits_for_its_content_is_in_doubt_and_delays_no_other() {
    let cluster = Hosts::empty_cluster(2, 2, &TOLERANT.replace("10s", "100s"));
    let [stuck, healthy] = [0, 1].map(|content| {
        let written = |key: &String| cluster.ask(&format!("kv put {key} 1 --json")).json();
        (0..100)
            .map(|key| key.to_string())
            .find(|key| written(key)[0]["content"] == content)
            .unwrap()
    });

    let gateway = Gateway::start(&cluster, "--timeout 100");
    cluster.signal(2, Signal::STOP);
    let waiting = gateway.send(&format!("DELETE /row?key={stuck} HTTP/1.0\r\n\r\n"));
    for _ in 0..=outrigger_kv::MAX_OPEN_WRITES {
        assert_eq!(gateway.put(&healthy, "2").0, 204);
    }

    // On a busy machine, the time may be over before the write was sent.
    let impatient = Gateway::start(&cluster, "--timeout 0.5");
    let sent = || Some(impatient.put(&stuck, "2").0).filter(|status| *status != 503);
    assert_eq!(eventually("the write is sent", sent), 504);

    // A gateway that is told to stop still answers the write.
    gateway.process.signal(Signal::TERM);
    eventually("the gateway has closed its port", || TcpStream::connect(&gateway.address).is_err());
    cluster.signal(2, Signal::CONT);
    assert_eq!(answer(waiting).0, 204);
    gateway.process.finish().ok();
}

/// Both writers exit at their first error, and print each key that is acknowledged.
const CURL: &str = r#"
n=0
until [ -e stop ]; do
    n=$((n + 1))
    curl -sSf -X PUT -d "curl$n" "http://$0/row?key=curl$n" || exit
    echo "curl$n"
done"#;
const PYTHON: &str = r#"
import http.client, itertools, os, sys
gateway = http.client.HTTPConnection(sys.argv[1])
for n in itertools.takewhile(lambda _: not os.path.exists("stop"), itertools.count()):
    key = f"python{n}"
    for method, body, expected in ("PUT", key, (204, "")), ("GET", None, (200, key)):
        gateway.request(method, f"/row?key={key}", body)
        response = gateway.getresponse()
        answer = response.status, response.read().decode()
        assert answer == expected and not response.will_close, answer
    print(key)"#;

#[test]
#[ignore = "slow"]
fn curl_and_python_see_no_error_while_a_data_host_and_the_coordinators_host_are_killed() {
    // Of five hosts, three are a majority, and the first and the third share no content.
    let keys = format!(
        "coordinator_failover = 'automatic'\nfts_probe_timeout = '2s'\ndisk_probe_timeout = '30s'\n{STANDBY}"
    );
    let mut cluster = Hosts::empty_cluster(5, 5, &keys);
    let gateway = Gateway::start(&cluster, "--timeout 60");

    let mut writers = [("sh", CURL), ("python3", PYTHON)].map(|(program, script)| {
        let mut command = Command::new(program);
        command.args(["-c", script, &gateway.address]).current_dir(cluster.path(""));
        Process::capture(command.env("no_proxy", "*")).unwrap()
    });

    let mut wait_for_writes = |cluster: &Hosts| {
        let counts = || {
            let rows = cluster.ask("kv scan --timeout 60").ok();
            ["\tcurl", "\tpython"].map(|writer| rows.matches(writer).count())
        };
        let before = counts();
        eventually("each writer has stored 30 more rows, or one has failed", || {
            !writers.iter_mut().all(Process::is_running)
                || counts().iter().zip(before).all(|(now, before)| *now >= before + 30)
        });
    };

    wait_for_writes(&cluster);
    for host in [3, 1] {
        cluster.kill_host(host);
        wait_for_writes(&cluster);
    }
    std::fs::write(cluster.path("stop"), "").unwrap();

    let printed = writers.map(|writer| writer.finish().ok()).join("\n");
    let mut keys: Vec<_> = printed.lines().collect();
    keys.sort_unstable();
    let acknowledged: Vec<Value> =
        keys.iter().map(|key| json!({ "key": key, "value": key })).collect();
    assert_eq!(cluster.ask("kv scan --json --timeout 60").json(), acknowledged);
}

pub(crate) struct Gateway {
    process: Process,
    pub(crate) address: String,
}

impl Gateway {
    pub(crate) fn start(cluster: &Hosts, options: &str) -> Self {
        let mut process = cluster.begin(&format!("kv serve --listen 127.0.0.1:0 {options}"));
        let Some(line) = process.next_line() else { panic!("{}", process.finish().err) };
        Self { process, address: line.strip_prefix("listening ").unwrap().to_owned() }
    }

    pub(crate) fn ask(&self, line: &str) -> (u16, String) {
        answer(self.send(&format!("{line} HTTP/1.0\r\n\r\n")))
    }

    pub(crate) fn put(&self, key: &str, value: &str) -> (u16, String) {
        let length = value.len();
        answer(self.send(&format!(
            "PUT /row?key={key} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{value}"
        )))
    }

    fn send(&self, request: &str) -> TcpStream {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        stream
    }
}

/// Returns the status and the body.
#[track_caller]
fn answer(mut stream: TcpStream) -> (u16, String) {
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").expect("the gateway answers");
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}
