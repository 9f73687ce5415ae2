//! Differential test: settings at the corners that start etcd 3.7 start metastore, unless the manual
//! lists the error as an exception.
//!
//! A draw is a source of settings and some lines of `corners.txt`. `make corners` starts both
//! programs with each draw. Without etcd 3.7, the verdicts recorded in `verdicts.txt` stand in.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    env,
    fs::{self, File},
    os::unix::net::UnixDatagram,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use futures_util::{StreamExt as _, stream};
use rand_chacha::{
    ChaCha8Rng,
    rand_core::{Rng as _, SeedableRng as _},
};
use serde_json::json;
use tokio::time::sleep;

use crate::etcd_command_line::{
    Place, Running,
    authority::Authority,
    member::{client, status},
    process::{DEADLINE, free_port},
};

const SOURCES: [&str; 3] = ["flags", "variables", "file"];

/// Separator of the settings in a line.
const AND: &str = " ; ";

/// Settings that keep a member on its own ports. A draw may replace them.
const ADDRESSES: &str = "name=m ; listen-client-urls=http://{client} \
    ; advertise-client-urls=http://{client} ; listen-peer-urls=http://{peer} \
    ; initial-advertise-peer-urls=http://{peer}";

/// Abbreviations in `corners.txt`.
const ABBREVIATIONS: [(&str, &str); 2] = [
    (
        "HTTPS",
        "listen-client-urls=https://{client} ; cert-file=member.pem ; key-file=member-key.pem",
    ),
    (
        "PEER_HTTPS",
        "listen-peer-urls=https://{peer} ; initial-advertise-peer-urls=https://{peer} ; \
         peer-cert-file=member.pem ; peer-key-file=member-key.pem",
    ),
];

/// Flags that are lists in the file.
const LISTS: [&str; 4] = ["cipher-suites", "log-outputs", "allowed-cn", "allowed-hostname"];

/// Time after which an etcd that has neither failed nor served counts as not started.
const ETCD_PATIENCE: Duration = Duration::from_secs(5);

/// Time for which etcd must stay after it is ready. It opens its certificates only then.
const ETCD_SETTLING: Duration = Duration::from_millis(300);

/// Number of draws that run at the same time.
const PARALLEL: usize = 4;

/// Member with the settings of a draw.
struct Trial {
    /// Comes first, so that it is dropped first: a member that still writes would keep its
    /// directory from being removed.
    running: Running,
    place: Place,
    notifications: UnixDatagram,
    /// URL of the readiness probe, unless the draw has other listeners for clients.
    probe: Option<String>,
}

impl Trial {
    /// Starts a program with a draw, which is written `source: setting ; setting`.
    fn start(program: Option<&Path>, draw: &str) -> Self {
        let place = Place::new();
        write_certificates(&place);
        let (source, drawn) = draw.split_once(": ").expect("a source");
        let expand = |word| ABBREVIATIONS.iter().find(|it| it.0 == word).map_or(word, |it| it.1);
        let expanded: Vec<_> = drawn.split(AND).map(expand).collect();
        let mut text = format!("{ADDRESSES}{AND}{}", expanded.join(AND));
        let has_probe = text.matches("listen-client-").count() == 1 && !text.contains("whitelist");
        let ports = ["client", "peer", "spare"].map(|name| (name, free_port()));
        for (name, port) in ports {
            text = text.replace(&format!("{{{name}}}"), &format!("127.0.0.1:{port}"));
            text = text.replace(&format!("{{{name}-port}}"), &port.to_string());
        }
        text = text.replace("{dir}", &place.0.path().display().to_string());

        let mut command = Command::new(program.unwrap_or(&place.path("etcd")));
        command.env_clear().envs(env::var_os("LD_LIBRARY_PATH").map(|it| ("LD_LIBRARY_PATH", it)));
        command.current_dir(place.path("")).stdin(Stdio::null());
        apply(&mut command, &place, source, &text);
        let notifications = UnixDatagram::bind(place.path("notify")).expect("a socket");
        notifications.set_nonblocking(true).expect("a socket");
        let log = File::create(place.path("log")).expect("make a log file");
        command.env("NOTIFY_SOCKET", place.path("notify"));
        command.stdout(log.try_clone().expect("a file")).stderr(log);
        let running = Running(metastore_harness::spawn(command).expect("start the program"));
        let probe = has_probe.then(|| format!("http://127.0.0.1:{}/readyz", ports[0].1));
        Self { running, place, notifications, probe }
    }

    /// Waits until the member has told its service manager that it is ready, and passes its probe.
    /// Otherwise returns its last line.
    async fn until_ready(&mut self, patience: Duration) -> Result<(), String> {
        let deadline = Instant::now() + patience;
        let mut has_notified = false;
        while self.is_running() && Instant::now() < deadline {
            has_notified |= self.notifications.recv(&mut [0; 64]).is_ok();
            let is_ready = match &self.probe {
                Some(url) if has_notified => status(client(), url).await == Some(200),
                _ => has_notified,
            };
            if is_ready {
                return Ok(());
            }
            sleep(metastore_harness::POLL).await;
        }
        let text = |name| fs::read_to_string(self.place.path(name)).unwrap_or_default();
        let log = text("drawn.log") + &text("log");
        let last = log.lines().rfind(|line| line.contains('"'));
        let last = last.or(log.lines().next());
        Err(last.unwrap_or("no output").to_owned())
    }

    fn is_running(&mut self) -> bool {
        self.running.0.try_wait().expect("a child").is_none()
    }
}

fn write_certificates(place: &Place) {
    let authority = Authority::new(place.0.path(), "ca");
    authority.issue("member", |_| {});
    authority.issue("expired", crate::etcd_command_line::authority::expired);
    authority.revoke(&[7], false);
    fs::write(place.path("empty"), "").expect("write a file");
    fs::write(place.path("secret"), "short").expect("write a file");
}

/// Gives the settings to a command. Of several with one name, the last counts.
fn apply(command: &mut Command, place: &Place, source: &str, text: &str) {
    let mut settings = BTreeMap::new();
    let mut yaml = String::new();
    for setting in text.split(AND) {
        if let Some(line) = setting.strip_prefix("yaml ") {
            yaml += &(line.replace("\\n", "\n") + "\n");
            continue;
        }
        let (name, value) = setting.split_once('=').expect("a name and a value");
        settings.insert(name, value);
    }
    let mut sections = BTreeMap::<_, String>::new();
    for (name, value) in settings {
        if name.starts_with("ETCD_") {
            command.env(name, value);
        } else if source == "variables" {
            command.env(format!("ETCD_{}", name.to_uppercase().replace('-', "_")), value);
        } else if source == "flags" {
            command.arg(format!("--{name}={value}"));
        } else {
            let (section, key) = key_in_file(name);
            let indent = if section.is_empty() { "" } else { "  " };
            *sections.entry(section).or_default() +=
                &format!("{indent}{key}: {}\n", value_in_file(key, value));
        }
    }
    if source == "file" {
        let text: String = sections.iter().map(|(head, keys)| format!("{head}\n{keys}")).collect();
        fs::write(place.path("etcd.yml"), text + &yaml).expect("write the file");
        command.arg("--config-file=etcd.yml");
    }
}

/// Returns the head of a flag's section in the file, and its key there.
fn key_in_file(flag: &str) -> (&'static str, &str) {
    let (section, key) = match flag.strip_prefix("peer-") {
        Some(key) => ("peer-transport-security:", key),
        None => ("client-transport-security:", flag),
    };
    let marks = ["cert-file", "key-file", "cert-auth", "ca-file", "auto-tls", "san-verification"];
    match key.find("allowed-") {
        Some(start) => (section, &key[start..]),
        None if marks.iter().any(|mark| key.ends_with(mark)) => (section, key),
        None => ("", flag),
    }
}

fn value_in_file(key: &str, value: &str) -> String {
    let is_plain =
        !value.is_empty() && value.chars().all(|c| c.is_ascii_alphanumeric() || "+-._".contains(c));
    match is_plain {
        _ if LISTS.contains(&key) => json!(value.split(',').collect::<Vec<_>>()).to_string(),
        true => value.to_owned(),
        false => json!(value).to_string(),
    }
}

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/program/etcd_command_line").join(name)
}

fn read(name: &str) -> String {
    fs::read_to_string(path(name)).expect(name)
}

fn lines(text: &str) -> Vec<&str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect()
}

/// Returns the texts of the errors in the manual's table of exceptions.
fn exceptions() -> Vec<String> {
    let page = read("../../../docs/etcd-command-line.md");
    let (_, section) =
        page.split_once("## What starts etcd, but not metastore").expect("a heading");
    let rows = section.lines().take_while(|line| !line.starts_with("## "));
    let cells = rows.filter_map(|row| row.strip_suffix(" |")?.rsplit(" | ").next());
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).map(str::to_owned).collect()
}

/// Returns metastore's verdict on a draw that starts etcd: `starts`, `excepted` or the failure.
async fn verdict_of_metastore(draw: &str) -> Result<&'static str, String> {
    let mut trial = Trial::start(None, draw);
    match trial.until_ready(DEADLINE).await {
        Ok(()) => Ok("starts"),
        Err(line) if exceptions().iter().any(|text| line.contains(text)) => Ok("excepted"),
        Err(line) => Err(format!("{draw}\n    {line}")),
    }
}

/// Returns who starts with a draw: `starts` for both, `excepted` for etcd, or `refused` by etcd.
async fn verdict(etcd: &Path, draw: &str) -> Result<&'static str, String> {
    let mut trial = Trial::start(Some(etcd), draw);
    if let Err(line) = trial.until_ready(ETCD_PATIENCE).await {
        println!("refused {draw}\n    {}", line.chars().take(300).collect::<String>());
        return Ok("refused");
    }
    // Nothing announces that etcd will not fail any more.
    sleep(ETCD_SETTLING).await;
    if !trial.is_running() {
        return Ok("refused");
    }
    drop(trial);
    verdict_of_metastore(draw).await
}

fn pick<'a>(random: &mut ChaCha8Rng, choices: &[&'a str]) -> &'a str {
    choices[random.next_u32() as usize % choices.len()]
}

/// Returns a draw that combines some of those with one source.
fn draw(random: &mut ChaCha8Rng, draws: &[&str], count: usize) -> String {
    let source = format!("{}: ", pick(random, &SOURCES));
    let fitting: Vec<_> = draws.iter().filter_map(|draw| draw.strip_prefix(&source)).collect();
    let picked: Vec<_> = (0..count).map(|_| pick(random, &fitting)).collect();
    source + &picked.join(AND)
}

/// Returns each draw with its verdict. Fails if etcd starts with one and metastore does not.
async fn compare(etcd: &Path, draws: Vec<String>) -> Vec<(&'static str, String)> {
    let judge = async |draw: String| Ok((verdict(etcd, &draw).await?, draw));
    let results: Vec<Result<_, String>> =
        stream::iter(draws).map(judge).buffered(PARALLEL).collect().await;
    let failures: Vec<_> = results.iter().filter_map(|it| it.clone().err()).collect();
    let verdicts: Vec<_> = results.into_iter().flatten().collect();
    for kind in ["starts", "excepted", "refused"] {
        println!("{kind}: {}", verdicts.iter().filter(|it| it.0 == kind).count());
    }
    verdicts.iter().filter(|it| it.0 == "excepted").for_each(|it| println!("excepted {}", it.1));
    assert!(failures.is_empty(), "these start only etcd:\n{}", failures.join("\n"));
    verdicts
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd 3.7: make corners"]
async fn what_starts_etcd_starts_metastore() {
    let etcd = env::var_os("ETCD_PROGRAM").expect("ETCD_PROGRAM names etcd 3.7");
    let etcd = fs::canonicalize(etcd).expect("ETCD_PROGRAM is a path");
    let number = |name| env::var(name).map_or(1, |text| text.parse().expect(name));
    let mut random = ChaCha8Rng::seed_from_u64(number("SEED"));
    // First each corner alone.
    let with_source = |corner: &str| {
        let source = if corner.contains("yaml ") { "file" } else { pick(&mut random, &SOURCES) };
        format!("{source}: {corner}")
    };
    let draws = lines(&read("corners.txt")).into_iter().map(with_source).collect();
    let alone = compare(&etcd, draws).await;
    // Then combinations. A corner that fails alone would hide the others.
    let good: Vec<_> = alone.iter().filter(|it| it.0 == "starts").map(|it| it.1.as_str()).collect();
    assert!(good.len() > alone.len() / 2, "etcd refuses most corners, so they show nothing");
    let draws = (0..number("DRAWS")).map(|at| draw(&mut random, &good, 2 + at as usize % 11));
    let combined = compare(&etcd, draws.collect()).await;
    if env::var_os("RECORD").is_some() {
        record([combined, alone].concat());
    }
}

/// Writes a small sample of draws that has every setting with which etcd has started.
fn record(mut verdicts: Vec<(&str, String)>) {
    verdicts.sort_by_key(|(_, draw)| Reverse(draw.matches(AND).count()));
    let mut text =
        "# Draws that start etcd 3.7, with metastore's verdict: `make corners RECORD=1`.\n"
            .to_owned();
    let mut seen = BTreeSet::new();
    for (verdict, draw) in verdicts.iter().filter(|it| it.0 != "refused") {
        let settings = draw.split_once(": ").expect("a source").1.split(AND);
        let is_alone =
            lines(&read("corners.txt")).iter().any(|corner| draw.ends_with(&format!(": {corner}")));
        let is_wanted = match *verdict {
            "starts" => settings.filter(|setting| seen.insert(*setting)).count() > 0,
            _ => is_alone,
        };
        if is_wanted {
            text += &format!("{verdict} {draw}\n");
        }
    }
    fs::write(path("verdicts.txt"), text).expect("write the sample");
}

#[tokio::test(flavor = "multi_thread")]
async fn recorded_draws_that_start_etcd_have_their_verdicts() {
    let recorded = read("verdicts.txt");
    let recorded = lines(&recorded);
    assert!(!recorded.is_empty());
    let check = async |line: &str| {
        let (expected, draw) = line.split_once(' ').expect("a verdict");
        assert_eq!(verdict_of_metastore(draw).await, Ok(expected), "{draw}");
    };
    stream::iter(recorded).for_each_concurrent(PARALLEL, check).await;
}
