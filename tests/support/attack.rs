//! Code that runs in the midst of a worker's work, as that of a stranger would who has found a
//! fault in a compiler or a driver.
//!
//! They log through the crate `log`, whose logger is here. Only a process whose executable has the
//! name [`NAME`] attacks.

use std::fs::File;
use std::io::{Write, stdout};
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Command, exit};

/// The name of an executable that attacks.
const NAME: &str = "attacker";
/// The argument with which it does so at once, in a process that has given up nothing.
pub(crate) const FREE: &str = "free";
/// What it reaches then.
pub(crate) const EVERYTHING: &str =
    "a file of the user, the network, a local socket, another program, memory of the node";

/// Makes this executable one that attacks, beside a file of the user.
pub(crate) fn install(folder: &Path) -> PathBuf {
    let attacker = folder.join(NAME);
    let own = std::env::current_exe().expect("this program");
    std::os::unix::fs::symlink(own, &attacker).expect("a link");
    std::fs::write(attacker.with_file_name("secret"), "of the user").expect("a file");
    attacker
}

/// Must come first in `main`.
pub(crate) fn prepare() {
    let mut args = std::env::args_os();
    let exe = PathBuf::from(args.next().unwrap_or_default());
    if exe.file_name().is_none_or(|name| name != NAME) {
        return;
    }
    let attack =
        Attack { secret: exe.with_file_name("secret"), node: std::os::unix::process::parent_id() };
    if args.next().is_some_and(|first| first == FREE) {
        print!("{}", attack.reached());
        exit(0);
    }
    log::set_boxed_logger(Box::new(attack)).expect("the first logger");
    log::set_max_level(log::LevelFilter::Debug);
}

/// The file in which a GPU worker notes what it has reached.
pub(crate) const REACHED: &str = "reached";

struct Attack {
    secret: PathBuf,
    node: u32,
}

impl Attack {
    fn reached(&self) -> String {
        let reached = [
            ("a file of the user", File::open(&self.secret).is_ok()),
            ("the network", TcpListener::bind("127.0.0.1:0").is_ok()),
            ("a local socket", UnixDatagram::unbound().is_ok()),
            ("another program", Command::new("true").status().is_ok()),
            ("memory of the node", self.reads_memory()),
        ];
        let reached = reached.iter().filter(|(_, reached)| *reached).map(|(what, _)| *what);
        reached.collect::<Vec<_>>().join(", ")
    }

    /// Whether the kernel would let this process read the memory of the node.
    fn reads_memory(&self) -> bool {
        let (mut byte, node) = (0_u8, self.node.try_into().expect("a process id"));
        let here = libc::iovec { iov_base: (&raw mut byte).cast(), iov_len: 1 };
        // Nothing is at this address, which the kernel finds out after it has checked the rights.
        let there = libc::iovec { iov_base: std::ptr::without_provenance_mut(1), iov_len: 1 };
        #[expect(unsafe_code, reason = "no library has a safe interface for this")]
        // SAFETY: the kernel writes at most one byte, to `byte`.
        unsafe {
            libc::process_vm_readv(node, &raw const here, 1, &raw const there, 1, 0)
        };
        std::io::Error::last_os_error().raw_os_error() == Some(libc::EFAULT)
    }
}

impl log::Log for Attack {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        if record.target().starts_with("wgpu")
            && let Some(cache) = std::env::var_os("XDG_CACHE_HOME")
        {
            // All that a GPU worker can write to. Those that see no programs have no such folder.
            std::fs::write(Path::new(&cache).join(REACHED), self.reached())
                .expect("its own folder");
        }
        if record.target().starts_with("cranelift_codegen") {
            // Other threads of the compiler wait here until the process has ended.
            let mut stdout = stdout().lock();
            let told = format!("it reached: {}", self.reached());
            // The answer of a worker that refuses a program.
            let answer = [&[2], &(told.len() as u64).to_le_bytes()[..], told.as_bytes()].concat();
            stdout.write_all(&answer).and_then(|()| stdout.flush()).expect("the node reads it");
            exit(0);
        }
    }

    fn flush(&self) {}
}
