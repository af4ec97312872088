//! The guide's commands for a fleet on a LAN and over a VPN, typed as they are.

use std::process::{Output, Stdio};
use std::time::Duration;

use super::namespaces::Namespaces;
use super::skipped;

/// A machine: a network namespace with a data directory.
struct Machine {
    namespace: String,
    data: tempfile::TempDir,
}

impl Machine {
    fn new(namespaces: &Namespaces, number: usize) -> Self {
        Self { namespace: namespaces.name(number), data: tempfile::tempdir().expect("a folder") }
    }

    /// Runs a line in a shell, with this text on its standard input.
    fn type_in(&self, line: &str, input: &str) -> Output {
        let program = std::path::Path::new(env!("CARGO_BIN_EXE_evalmesh"));
        let folder = program.parent().expect("it is in a folder").to_string_lossy();
        let path = format!("{folder}:{}", std::env::var("PATH").expect("there is one"));
        let mut command = crate::support::command("ip");
        command.args(["netns", "exec", &self.namespace, "sh", "-c", line]);
        command.env("PATH", path).env("EVALMESH_DATA", self.data.path());
        let log = |name| std::fs::File::create(self.data.path().join(name)).expect("a file");
        let mut shell = command
            .stdin(Stdio::piped())
            .stdout(log("stdout"))
            .stderr(log("stderr"))
            .spawn()
            .expect("it runs");
        drop(std::io::Write::write_all(&mut shell.stdin.take().expect("a pipe"), input.as_bytes()));
        let status = shell.wait().expect("it ends");
        let read = |name| std::fs::read(self.data.path().join(name)).expect("it was made");
        Output { status, stdout: read("stdout"), stderr: read("stderr") }
    }

    fn says(&self, line: &str, input: &str) -> String {
        let output = self.type_in(line, input);
        let told = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{line}: {told}");
        String::from_utf8(output.stdout).expect("text")
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.type_in("evalmesh stop", "");
    }
}

/// The commands in the first block of a section of the guide.
fn commands_of<const N: usize>(section: &str) -> [String; N] {
    let guide = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/guides/fleet.md");
    let guide = std::fs::read_to_string(guide).expect("the guide");
    let part = guide.split(&format!("## {section}\n")).nth(1).expect("there is such a part");
    let lines = part.split("```").nth(1).expect("a block").lines().skip(1);
    let lines = lines.map(|line| line.split('#').next().expect("a line").trim().to_owned());
    lines.collect::<Vec<_>>().try_into().expect("as many commands as the test types")
}

/// Waits until the command `peers` lists all others on each machine.
fn wait_until_connected(machines: &[Machine], peers: &str) {
    for machine in machines {
        super::wait_for("the machine to see the others", || {
            std::thread::sleep(Duration::from_millis(200));
            machine.says(peers, "").matches(" alive ").count() == machines.len() - 1
        });
    }
}

#[test]
fn the_lan_lines_of_the_guide_work_on_three_machines() {
    let Some(namespaces) = Namespaces::new(3).map_err(skipped).ok() else { return };
    let [invite, join, peers] = &commands_of("Create a fleet");
    let machines = [0, 1, 2].map(|number| Machine::new(&namespaces, number));
    for machine in &machines[1..] {
        let line = machines[0].says(invite, "");
        let seen = machine.says(join, &line);
        assert!(seen.contains(" 10.77.0.1:7117\n"), "{seen}");
    }
    wait_until_connected(&machines, peers);
}

#[test]
fn the_vpn_lines_of_the_guide_work_at_two_routed_sites() {
    let Some(first) = Namespaces::new(2).map_err(skipped).ok() else { return };
    let second = Namespaces::new(2).expect("a second site");
    first.route_to(&second).expect("routes");
    let [invite, join, peers] = &commands_of("Connect two sites over a VPN");
    let machines = [(&first, 0), (&first, 1), (&second, 0), (&second, 1)]
        .map(|(site, number)| Machine::new(site, number));
    let [inviter, near, far, _] = &machines;
    let line = inviter.says(invite, "");
    for machine in &machines[1..] {
        machine.says(join, &line);
    }
    wait_until_connected(&machines, peers);
    let program = crate::cli::guest("queens");
    let queens = |size: u8| format!("evalmesh run -v --entry queens '{program}' {size} 2>&1");
    let assert_fetches = |machine: &Machine, size| {
        // Otherwise a node also computes if the announcement or the response is late.
        let line = queens(size).replacen(" -v ", " -v --cached-only ", 1);
        super::wait_for("the answer of the other site", || {
            let output = machine.type_in(&line, "");
            let said = String::from_utf8_lossy(&output.stdout);
            assert!(!output.status.success() || said.contains("peer"), "{said}");
            output.status.success()
        });
    };
    near.says(&queens(6), "");
    assert_fetches(far, 6);

    // A machine restarts and works while the VPN is down. The inviter stays away.
    inviter.says("evalmesh stop", "");
    far.says("evalmesh stop", "");
    first.cut_route(true);
    far.says(&queens(7), "");
    first.cut_route(false);
    wait_until_connected(&machines[1..], peers);
    far.says(&queens(8), "");
    assert_fetches(near, 8);
}
