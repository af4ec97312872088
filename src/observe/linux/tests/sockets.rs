//! Which sockets count as an observed command's own.

use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

use super::{Test, assert_events, assert_untracked};
use crate::observe::Untracked;

#[test]
fn loopback_between_its_own_processes_is_no_network() {
    let test = Test::new();
    let python = |line: &str| test.sh(&format!("exec python3 -c '{line}'"));
    if !test.sh("python3 -c 0").ended.status.success() {
        return super::skip("there is no python3");
    }
    let own = python(
        "import socket as s
a = s.create_server((\"127.0.0.1\", 0))
s.create_connection((\"localhost\", a.getsockname()[1]))
a.accept()
b = s.socket(s.AF_UNIX); b.bind(\"own\"); b.listen()
s.socket(s.AF_UNIX).connect(\"./own\")
p = s.socketpair(); p[0].sendmsg([b\"a\"])
c = s.socket(s.AF_INET, s.SOCK_DGRAM); c.bind((\"127.0.0.1\", 0))
d = s.socket(s.AF_INET, s.SOCK_DGRAM); d.sendto(b\"a\", c.getsockname())
c.sendto(b\"b\", c.recvfrom(9)[1])
s.if_nameindex()",
    );
    assert_eq!(own.ended.status.code(), Some(0), "{}", String::from_utf8_lossy(&own.log.stderr));
    assert_events(&own, &["CreateNew @/own"]);
    assert_untracked(&own, &[]);

    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = other.local_addr().unwrap().port();
    let connect = format!("import socket as s; s.create_connection((\"127.0.0.1\", {port}))");
    assert_untracked(&python(&connect), &[Untracked::Network]);
    drop(other);
    let refused = python(&connect);
    assert_untracked(&refused, &[Untracked::Network]);

    let path = test.folder.path().join("other");
    let _other = UnixListener::bind(&path).unwrap();
    let connect = |name: &str| {
        python(&format!("import socket as s; s.socket(s.AF_UNIX).connect(\"{name}\")"))
    };
    assert_untracked(&connect("other"), &[Untracked::Socket]);
    let missing = connect("missing");
    assert_untracked(&missing, &[]);
    assert_events(&missing, &["Stat @/missing"]);

    // A failed `bind` does not make the socket of another process one's own.
    let address = SocketAddr::from_abstract_name(path.to_str().unwrap()).unwrap();
    let _abstract = UnixListener::bind_addr(&address).unwrap();
    for name in ["other".to_owned(), format!("\\0{}", path.display())] {
        let bind_or_connect = format!(
            "import socket as s; a = s.socket(s.AF_UNIX)
try: a.bind(\"{name}\")
except OSError: a.connect(\"{name}\")"
        );
        assert_untracked(&python(&bind_or_connect), &[Untracked::Socket]);
    }

    // A server without a client of its own.
    let any_port = "a = s.create_server((\"127.0.0.1\", 0)); a.setblocking(False); a.accept()";
    assert_untracked(&python(&format!("import socket as s; {any_port}")), &[Untracked::Network]);
    let fixed = format!("s.socket(s.AF_INET, s.SOCK_DGRAM).bind((\"127.0.0.1\", {port}))");
    assert_untracked(
        &python(&format!("import socket as s; {fixed}")),
        &[Untracked::Network, Untracked::FixedPort],
    );
}
