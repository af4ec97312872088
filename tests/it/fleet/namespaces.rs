//! Network namespaces: a bridge, a link for each node that can be cut or limited, and a small disk
//! for each node.
//!
//! Where namespaces are not allowed, tests are skipped. Everything is removed on drop.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

/// The namespaces of one fleet.
pub(super) struct Namespaces {
    prefix: String,
    nodes: usize,
    disks: Vec<PathBuf>,
}

/// Runs a program. The error is its standard error.
fn run(program: &str, args: &[&str]) -> Result<(), String> {
    let output =
        Command::new(program).args(args).output().map_err(|error| format!("{program}: {error}"))?;
    let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    if output.status.success() {
        Ok(())
    } else {
        Err(format!("{program} {}: {said}", args.join(" ")))
    }
}

fn ip(line: &str) -> Result<(), String> {
    run("ip", &line.split(' ').collect::<Vec<_>>())
}

impl Namespaces {
    /// Makes namespaces for this many nodes. The error says why there are none.
    pub(super) fn new(nodes: usize) -> Result<Self, String> {
        // Several tests may run at the same time.
        static FLEETS: AtomicU32 = AtomicU32::new(0);
        let number = FLEETS.fetch_add(1, Ordering::Relaxed);
        let prefix = format!("em{}x{number}", std::process::id() % 100_000);
        let namespaces = Self { prefix, nodes, disks: Vec::new() };
        namespaces.make()?;
        Ok(namespaces)
    }

    /// The name of a namespace.
    pub(super) fn name(&self, node: usize) -> String {
        format!("{}n{node}", self.prefix)
    }

    /// The address of a node.
    pub(super) fn address(node: usize) -> String {
        format!("10.77.0.{}", node + 1)
    }

    /// The bridge has a namespace of its own, so the network of the machine does not change.
    fn make(&self) -> Result<(), String> {
        let p = &self.prefix;
        ip(&format!("netns add {p}b"))?;
        ip(&format!("-n {p}b link add br0 type bridge"))?;
        ip(&format!("-n {p}b link set br0 up"))?;
        for n in 0..self.nodes {
            ip(&format!("netns add {p}n{n}"))?;
            ip(&format!("-n {p}n{n} link set lo up"))?;
            ip(&format!("-n {p}n{n} link add eth0 type veth peer name port{n} netns {p}b"))?;
            ip(&format!("-n {p}n{n} addr add 10.77.0.{}/24 dev eth0", n + 1))?;
            ip(&format!("-n {p}n{n} link set eth0 up"))?;
            // For mDNS.
            ip(&format!("-n {p}n{n} route add 224.0.0.0/4 dev eth0"))?;
            ip(&format!("-n {p}b link set port{n} master br0 up"))?;
        }
        Ok(())
    }

    /// Moves `other` to 10.78.0.0/24, and routes between the two LANs as a VPN does: through a link
    /// between their gateways that has a smaller MTU and no multicast.
    pub(super) fn route_to(&self, other: &Self) -> Result<(), String> {
        let (a, b) = (&self.prefix, &other.prefix);
        ip(&format!("-n {a}b link add vpn0 type veth peer name vpn0 netns {b}b"))?;
        for (site, own, far) in [(self, 77, 78), (other, 78, 77)] {
            let p = &site.prefix;
            let forward = "echo 1 > /proc/sys/net/ipv4/ip_forward";
            run("ip", &["netns", "exec", &format!("{p}b"), "sh", "-c", forward])?;
            ip(&format!("-n {p}b addr add 10.{own}.0.254/24 dev br0"))?;
            ip(&format!("-n {p}b addr add 10.99.0.{own}/24 dev vpn0"))?;
            ip(&format!("-n {p}b link set vpn0 mtu 1420 multicast off up"))?;
            ip(&format!("-n {p}b route add 10.{far}.0.0/24 via 10.99.0.{far}"))?;
            for n in 0..site.nodes {
                ip(&format!("-n {p}n{n} addr flush dev eth0"))?;
                ip(&format!("-n {p}n{n} addr add 10.{own}.0.{}/24 dev eth0", n + 1))?;
                ip(&format!("-n {p}n{n} route add default via 10.{own}.0.254"))?;
            }
        }
        Ok(())
    }

    /// Drops all packets for the other site of [`Self::route_to`], or lets them pass again.
    pub(super) fn cut_route(&self, cut: bool) {
        let change = if cut { "add" } else { "del" };
        ip(&format!("-n {}b route {change} blackhole 10.78.0.0/25", self.prefix)).expect("a route");
    }

    pub(super) fn cut(&self, node: usize, cut: bool) {
        let state = if cut { "down" } else { "up" };
        ip(&format!("-n {}b link set port{node} {state}", self.prefix)).expect("the link is there");
    }

    /// Replaces the address of a node.
    pub(super) fn move_to(&self, node: usize, address: usize) {
        let place = format!("{}n{node}", self.prefix);
        for line in [
            // In this order: with the first address of a network go the others.
            format!("-n {place} addr del {}/24 dev eth0", Self::address(node)),
            format!("-n {place} addr add {}/24 dev eth0", Self::address(address)),
            // Deleting the address deletes the route for mDNS, too.
            format!("-n {place} route replace 224.0.0.0/4 dev eth0"),
        ] {
            ip(&line).expect("the link is there");
        }
    }

    /// Mounts a small file system on a folder.
    pub(super) fn small_disk(&mut self, folder: &Path) {
        run("mount", &["-t", "tmpfs", "-o", "size=32m", "tmpfs", &folder.to_string_lossy()])
            .expect("root may mount");
        self.disks.push(folder.to_owned());
    }

    pub(super) fn limit(&self, node: usize, rate: &str) {
        let line = format!(
            "-n {}b qdisc add dev port{node} root tbf rate {rate} burst 16kb latency 200ms",
            self.prefix
        );
        run("tc", &line.split(' ').collect::<Vec<_>>()).expect("a rate limit can be set");
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for disk in &self.disks {
            let _ = run("umount", &["--lazy", &disk.to_string_lossy()]);
        }
        for n in 0..self.nodes {
            let _ = ip(&format!("netns del {}n{n}", self.prefix));
        }
        let _ = ip(&format!("netns del {}b", self.prefix));
    }
}
