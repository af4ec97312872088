//! Numbers the processes of an observed command, and announces them to the [`EventSink`].
//!
//! Neither `fork` nor the outcome of `exec` is intercepted. Both are found out from `/proc` when
//! the process, or a descendant, makes its next intercepted call.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::process::{
    MemoryReader, Stat, auxiliary_value, read_proc, read_proc_link, status_field,
};
use super::signal_set::Handlers;
use crate::observe::{EventSink, Process, Program};

/// The kernel hands out ids in a cycle, which takes far longer than this. An id that has been
/// silent for longer may belong to a new thread, so its start time is compared.
const MIN_REUSE_TIME: Duration = Duration::from_millis(100);

/// The processes and threads of the command. They may have exited since they were added.
#[derive(Default)]
pub(super) struct ProcessTree {
    threads: BTreeMap<u32, Thread>,
    members: BTreeMap<u32, Member>,
    /// The parent of the first process. It also adopts orphans.
    pub(super) supervisor: Option<u32>,
    /// How many numbers have been announced.
    announced: usize,
    memory: MemoryReader,
}

/// A thread that made an intercepted call.
struct Thread {
    pid: u32,
    started: Option<u64>,
    last_call: Instant,
}

/// A process of the command.
pub(super) struct Member {
    pub(super) handlers: Handlers,
    /// Whether a thread other than the first has made a call.
    pub(super) has_threads: bool,
    pub(super) role: Role,
    number: usize,
    started: Option<u64>,
    exec: Option<PendingExec>,
}

/// How far a process has become a stand-in.
#[derive(Default)]
pub(super) enum Role {
    #[default]
    Ordinary,
    /// It has just started this program, for which the sink wants a stand-in.
    Wanted(Box<Program>),
    /// Its next call executes the stand-in.
    Redirected,
    StandIn,
}

/// An `exec` whose outcome is not known yet.
struct PendingExec {
    thread: u32,
    /// `None` for a file without a path.
    path: Option<PathBuf>,
    has_loader: bool,
    image_before: Option<ImageId>,
}

/// The random bytes that the kernel gives to a program at each `exec` (`AT_RANDOM`).
type ImageId = [u8; 16];

impl ProcessTree {
    /// Makes the process of a calling thread the sink's current one, after announcing it if it is
    /// new. Returns its pid.
    pub(super) fn enter(&mut self, thread: u32, sink: &mut dyn EventSink) -> u32 {
        let now = Instant::now();
        let known = self.threads.get_mut(&thread).filter(|known| {
            now - known.last_call < MIN_REUSE_TIME || is_same(known.started, Stat::of(thread))
        });
        let pid = if let Some(known) = known {
            known.last_call = now;
            known.pid
        } else {
            let stat = Stat::of(thread);
            let leader = stat
                .filter(|stat| !stat.is_leader)
                .and_then(|_| status_field(thread, "Tgid").and_then(|pid| pid.parse::<u32>().ok()));
            let pid = leader.unwrap_or(thread);
            let started = stat.map(|stat| stat.started);
            self.threads.insert(thread, Thread { pid, started, last_call: now });
            self.add(pid, leader.map_or(stat, Stat::of), sink);
            pid
        };
        if let Some(number) = self.current_number(pid, Some(thread), sink) {
            sink.set_current_process(number);
        }
        if thread != pid
            && let Some(member) = self.member(pid)
        {
            member.has_threads = true;
        }
        pid
    }

    pub(super) fn member(&mut self, pid: u32) -> Option<&mut Member> {
        self.members.get_mut(&pid)
    }

    /// Notes that a thread which has entered is about to execute a file.
    pub(super) fn begin_exec(
        &mut self,
        thread: u32,
        path: Option<PathBuf>,
        has_loader: bool,
        sink: &mut dyn EventSink,
    ) {
        let Some(pid) = self.threads.get(&thread).map(|thread| thread.pid) else { return };
        // Children that have been silent so far descend from the old program.
        let children = read_proc(pid, &format!("task/{thread}/children")).unwrap_or_default();
        for child in String::from_utf8_lossy(&children).split(' ').filter_map(|it| it.parse().ok())
        {
            if let Some(stat) = Stat::of(child) {
                self.add(child, Some(stat), sink);
            }
        }
        let image_before = image_id(&mut self.memory, thread);
        if let Some(member) = self.members.get_mut(&pid) {
            member.exec = Some(PendingExec { thread, path, has_loader, image_before });
            sink.set_current_process(member.number);
        }
    }

    /// Whether `pid` or one of its ancestors is a known thread or process of the command.
    pub(super) fn contains(&self, pid: u32) -> bool {
        self.number_of(pid).is_some()
    }

    /// The number of that process.
    pub(super) fn number_of(&self, pid: u32) -> Option<usize> {
        let own_pid = std::process::id();
        let mut next = Some(pid);
        // Stop at init or at this process, which started the command.
        while let Some(pid) = next.filter(|pid| *pid > 1 && *pid != own_pid) {
            let leader = self.threads.get(&pid).map_or(pid, |thread| thread.pid);
            if let Some(member) = self.members.get(&leader) {
                return Some(member.number);
            }
            next = Stat::of(pid).map(|stat| stat.parent);
        }
        None
    }

    /// Announces a process unless it is known, and before it its unknown ancestors.
    fn add(&mut self, mut pid: u32, mut stat: Option<Stat>, sink: &mut dyn EventSink) {
        if self.members.is_empty() {
            self.supervisor = stat.map(|stat| stat.parent);
        }
        let mut unknown = Vec::new();
        let mut parent = loop {
            if self.members.get(&pid).is_some_and(|known| is_same(known.started, stat)) {
                break Some(pid);
            }
            unknown.push((pid, stat.map(|stat| stat.started)));
            match stat.map(|stat| stat.parent) {
                next if next == self.supervisor => break None,
                Some(next @ 2..) => (pid, stat) = (next, Stat::of(next)),
                // The line is broken, so these ancestors need not belong to the command.
                _ => {
                    unknown.truncate(1);
                    break None;
                }
            }
        };
        for (pid, started) in unknown.into_iter().rev() {
            let parent_number = parent.and_then(|parent| self.current_number(parent, None, sink));
            sink.on_process(Process { parent: parent_number, program: None, pid });
            let inherited = parent.and_then(|parent| self.members.get(&parent));
            let handlers = inherited.map_or_default(|parent| parent.handlers.inherited());
            let (number, role) = (self.announced, Role::Ordinary);
            let member = Member { handlers, has_threads: false, role, number, started, exec: None };
            self.members.insert(pid, member);
            self.announced += 1;
            parent = Some(pid);
        }
    }

    /// The number of a known process. Announces a new one if an `exec` has succeeded meanwhile.
    /// `caller` is its thread that is suspended in a call, if any.
    fn current_number(
        &mut self,
        pid: u32,
        caller: Option<u32>,
        sink: &mut dyn EventSink,
    ) -> Option<usize> {
        let member = self.members.get_mut(&pid)?;
        let Some(exec) = &member.exec else { return Some(member.number) };
        if image_id(&mut self.memory, caller.unwrap_or(pid)) == exec.image_before {
            // The `exec` has failed if its thread is back. Otherwise it may be under way.
            member.exec.take_if(|exec| caller == Some(exec.thread));
        } else if let Some(program) = read_program(pid, exec.path.clone()) {
            sink.on_process(Process { parent: Some(member.number), program: Some(program), pid });
            if exec.has_loader && caller == Some(pid) && sink.wants_stand_in() {
                let program = read_program(pid, exec.path.clone());
                member.role = program.map_or_default(|it| Role::Wanted(Box::new(it)));
            }
            member.number = self.announced;
            (member.exec, member.handlers, member.has_threads) = (None, Handlers::default(), false);
            self.announced += 1;
        }
        Some(member.number)
    }
}

/// Whether an id still belongs to the thread that had this start time. One that is gone has no
/// successor yet.
fn is_same(started: Option<u64>, now: Option<Stat>) -> bool {
    now.is_none_or(|now| Some(now.started) == started)
}

/// `None` if the process is gone or may not be inspected.
fn image_id(memory: &mut MemoryReader, thread: u32) -> Option<ImageId> {
    let mut id = ImageId::default();
    memory.read(thread, auxiliary_value(thread, libc::AT_RANDOM)?, &mut id).ok()?.then_some(id)
}

/// `None` if the process is gone, or still in the middle of `exec`.
fn read_program(pid: u32, path: Option<PathBuf>) -> Option<Program> {
    let strings = |bytes: Vec<u8>| -> Vec<Vec<u8>> {
        let strings = bytes.split_inclusive(|byte| *byte == 0);
        strings.map(|string| string.strip_suffix(&[0]).unwrap_or(string).to_vec()).collect()
    };
    let args = strings(read_proc(pid, "cmdline").ok().filter(|line| !line.is_empty())?);
    let variables = strings(read_proc(pid, "environ").unwrap_or_default());
    let env = variables.into_iter().filter_map(|mut name| {
        let value = name.split_off(name.iter().position(|byte| *byte == b'=')? + 1);
        name.pop();
        Some((OsString::from_vec(name), OsString::from_vec(value)))
    });
    let executable = read_proc_link(pid, "exe").ok().map(|exe| OsString::from_vec(exe).into());
    let path = path.or_else(|| executable.clone())?;
    Some(Program {
        pid,
        executable: executable.unwrap_or_else(|| path.clone()),
        path,
        args: args.into_iter().map(OsString::from_vec).collect(),
        env: env.collect(),
        cwd: read_proc_link(pid, "cwd").ok().map(|cwd| OsString::from_vec(cwd).into()),
    })
}
