//! Answers that outlive their machine, retractions that outlive restarts, and repair: an office of
//! background nodes on the loopback interface.

mod clocks;
mod keepers;
mod repair;
mod retractions;
mod runners;
mod splitting;
mod trust;

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde_json::Value;

use crate::cli::{guest, wait_for};
use crate::everyday::Home;

/// A machine with a background node, and a project in its directory `project`.
struct Machine {
    home: Home,
    settings: String,
}

impl Machine {
    /// `settings` are further lines of its `config.toml`.
    fn new(settings: &str) -> Self {
        let machine = Self { home: Home::new(), settings: settings.to_owned() };
        for directory in ["data", "project/.git"] {
            fs::create_dir_all(machine.path(directory)).expect("a directory");
        }
        machine.configure(&[]);
        machine
    }

    fn path(&self, name: &str) -> String {
        self.home.folder.path(name)
    }

    fn configure(&self, peers: &[&Self]) {
        let peers: Vec<_> = peers.iter().map(|it| it.status()["addresses"][0].clone()).collect();
        let network = "listen = [\"127.0.0.1:0\"]\nmdns = false\ngpu = false\npatience = \"10s\"";
        let text = format!("{network}\npeers = {}\n{}\n", Value::from(peers), self.settings);
        fs::write(self.path("data/config.toml"), text).expect("written");
    }

    /// Starts the node, and waits until it is connected with these running ones.
    fn start(&self, peers: &[&Self]) {
        self.configure(peers);
        assert!(!self.has(&"0".repeat(64)));
        self.wait_for_peers(peers.len());
    }

    fn wait_for_peers(&self, count: usize) {
        wait_for("peers", || {
            let peers = self.status()["peers"].as_array().cloned().unwrap_or_default();
            peers.iter().filter(|peer| peer["log_known"] != 0 && peer["lag"] == 0).count() >= count
        });
    }

    /// Stops the node. It forgets its peers' ports, which other tests may get meanwhile.
    fn stop(&self) {
        self.ok(&["stop"]);
        drop(fs::remove_file(self.path("data/known-peers")));
    }

    fn join(&self, inviter: &Self, options: &[&str]) {
        let line = inviter.ok(&[&["invite"], options].concat()).0;
        let mut join = self.home.command(&["join"]).stdin(Stdio::piped()).spawn().expect("it runs");
        join.stdin.take().expect("a pipe").write_all(line.as_bytes()).expect("written");
        let output = join.wait_with_output().expect("it ends");
        assert!(output.status.success(), "{output:?}");
    }

    /// Standard output and error of a subcommand that succeeds.
    #[track_caller]
    fn ok(&self, args: &[&str]) -> (String, String) {
        let mut command = self.home.command(args);
        let output = command.current_dir(self.path("project")).output().expect("it runs");
        let (out, told, code) = crate::everyday::ended(&output);
        assert_eq!(code, 0, "{args:?}: {out}{told}");
        (out, told)
    }

    fn status(&self) -> Value {
        serde_json::from_str(&self.ok(&["status", "--format", "json"]).0).expect("JSON")
    }

    /// Runs a wasm program, and returns the id of its question and where the answer came from.
    fn wasm(&self, args: &[&str]) -> (String, String) {
        let told = self.ok(&[&["run", "--verbose"], args].concat()).1;
        let mut words = told.lines().last().unwrap_or_default().split(' ');
        let origin = words.next().unwrap_or_default().to_owned();
        (words.find(|word| word.len() == 64).expect("an id").to_owned(), origin)
    }

    /// The id of a small answer, which this machine then has.
    fn queens(&self, n: u32) -> String {
        self.wasm(&["--entry", "queens", &guest("queens"), &n.to_string()]).0
    }

    /// The id of an answer of `width` times 200 pixels, which has a file of its own.
    fn picture(&self, width: u32) -> String {
        self.wasm(&[&guest("mandelbrot"), &width.to_string(), "200", "2"]).0
    }

    /// Whether a command in the project is a hit.
    fn hits(&self, args: &[&str]) -> bool {
        self.ok(&[&["run", "--verbose"], args].concat()).1.contains("same inputs")
    }

    /// Whether this machine or one of its peers serves an answer.
    fn has(&self, id: &str) -> bool {
        let (_, told, code) = self.home.ran(&["get", id]);
        assert!(code == 0 || code == 13, "{told}");
        code == 0
    }

    /// The records in the ledger.
    fn records(&self) -> Vec<Value> {
        let entries = self.ok(&["ledger", "export"]).0;
        let record = |line| serde_json::from_str::<Value>(line).expect("JSON")["record"].clone();
        entries.lines().map(record).filter(Value::is_object).collect()
    }

    fn has_record(&self, id: &str) -> bool {
        self.records().iter().any(|record| record["request"] == id)
    }

    /// Copies the data directory as the guide says, while the node may run.
    fn back_up(&self) {
        let mut tar = crate::support::command("tar");
        tar.args(["-C", &self.path("data"), "-cf", &self.path("backup.tar"), "."]);
        let output = tar.output().expect("tar runs");
        assert!(matches!(output.status.code(), Some(0 | 1)), "{output:?}");
    }

    /// Replaces the data directory of the stopped node with the backup.
    fn restore(&self) {
        fs::remove_dir_all(self.path("data")).expect("removed");
        fs::create_dir(self.path("data")).expect("a directory");
        let mut tar = crate::support::command("tar");
        tar.args(["-C", &self.path("data"), "-xf", &self.path("backup.tar")]);
        assert!(tar.status().expect("tar runs").success());
        drop(fs::remove_file(self.path("data/known-peers")));
        self.ok(&["ledger", "repair"]);
    }
}

/// All files below a directory.
fn files(directory: impl AsRef<Path>) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).expect("there").map(|it| it.expect("readable").path());
    paths.flat_map(|path| if path.is_dir() { files(path) } else { vec![path] }).collect()
}

/// A connected fleet, of which the first machine is the founder.
fn office<const N: usize>(settings: [&str; N]) -> [Machine; N] {
    let machines = settings.map(Machine::new);
    for machine in &machines[1..] {
        machine.join(&machines[0], &[]);
    }
    for machine in &machines {
        machine.wait_for_peers(N - 1);
    }
    machines
}
