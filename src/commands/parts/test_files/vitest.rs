//! The files of vitest, whose workers the plugin in `plugin/` stands in for.
//!
//! A worker gets its settings and its compiled modules from the main process, which has read the
//! sources, the configuration and whatever the project's plugins wanted. So a file's key has those
//! settings, and its answer has the worker's requests with the hashes of their replies. An answer
//! that a lookup finds is only a candidate: the plugin makes the same requests first. If a reply
//! differs, that difference becomes part of the key, and the lookup is repeated.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Serialize};

use super::Role;
use super::channel::Channel;
use crate::commands::key::identity::Identity;
use crate::commands::key::question::Question;
use crate::commands::key::streams::Streams;
use crate::commands::lookup::cache::Before;
use crate::commands::parts::Parts;
use crate::commands::parts::lookup::{Candidate, Lookup, Pending, Settled};
use crate::commands::parts::message::{Begin, End, Terms};
use crate::commands::reasons::all_files_run::AllFilesRun;
use crate::commands::reasons::no_part::NoPart;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::id::Digest;
use crate::memo::entry::Key;
use crate::observe::{self, EventSink};

/// Limit on the candidates of one file that turn out to differ.
const MAX_DIFFERENCES: usize = 8;

/// The observer's side of the plugin in one runner.
pub(super) struct Plugin {
    channel: Channel,
    identity: Identity,
    /// By the plugin's ids.
    files: BTreeMap<u32, File>,
    /// The file whose worker is the next process that the runner starts.
    next: Option<(u32, Arc<Question>, Before)>,
}

struct File {
    name: String,
    worker: Worker,
    /// What the plugin has serialized of the worker's settings.
    settings: Vec<u8>,
    /// How the replies differ from those of the candidates so far.
    differences: Vec<Difference>,
    /// Whether it runs even if a candidate is confirmed.
    must_run: bool,
    state: State,
}

enum State {
    Idle,
    LookingUp(Pending),
    /// The plugin is making its requests.
    Checking(Box<Candidate>),
    /// Its worker has this number, and it and its descendants have these process ids.
    Running {
        worker: usize,
        pids: Vec<u32>,
    },
}

#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "camelCase", rename_all_fields = "camelCase")]
enum Message {
    /// A worker starts that cannot be replaced.
    Unfit { why: AllFilesRun },
    LookUp {
        id: u32,
        is_beside_others: bool,
        project: String,
        settings: String,
        #[serde(flatten)]
        worker: Worker,
    },
    /// Follows [`Order::Wait`].
    Resume { id: u32 },
    /// Follows [`Order::Check`].
    Checked { id: u32, difference: Option<Difference> },
    /// Follows [`Order::Run`].
    End {
        id: u32,
        #[serde(flatten)]
        ending: Ending,
    },
}

#[derive(Clone, Deserialize)]
struct Worker {
    file: PathBuf,
    argv: Vec<String>,
    env: Vec<(String, String)>,
    cwd: PathBuf,
}

#[derive(Deserialize)]
struct Difference {
    /// What the first request with another reply asks for.
    module: String,
    digest: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Ending {
    /// That of the worker.
    pid: u32,
    has_failed: bool,
    objection: Option<Objection>,
    /// Its requests and reports, in Base64.
    dialogue: String,
    /// What its modules were made from.
    sources: Vec<PathBuf>,
    /// The temporary files from which it has read these modules.
    compiled: Vec<PathBuf>,
    /// The lines of these modules that may name a variable.
    code: String,
}

/// Why a dialogue must not be replayed.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum Objection {
    Attachment,
    Call(String),
    CutShort,
    Retried,
    Shuffled,
}

#[derive(Serialize)]
#[serde(tag = "order", rename_all = "camelCase")]
enum Order {
    /// Start the worker, and tell nothing more of it.
    Plain,
    Wait,
    /// Make the requests of this candidate.
    Check {
        dialogue: String,
    },
    /// Make its reports.
    Replay,
    /// Start the worker at once, and record its dialogue.
    Run,
}

impl Plugin {
    pub(super) fn new(workspace: &Path, identity: Identity) -> io::Result<Self> {
        Ok(Self { channel: Channel::new(workspace)?, identity, files: BTreeMap::new(), next: None })
    }

    /// The same for another start of the runner.
    pub(super) fn restarted(self) -> Self {
        Self { files: BTreeMap::new(), next: None, ..self }
    }

    /// The options that make Node load it.
    pub(super) fn options(&self) -> [OsString; 2] {
        ["--require".into(), self.channel.preload().into()]
    }
}

impl Parts<'_, '_> {
    /// Whether a path belongs to the plugin of the current process's suite.
    pub(in crate::commands::parts) fn is_of_plugin(&mut self, path: &Path) -> bool {
        self.plugin().is_some_and(|plugin| plugin.channel.contains(path))
    }

    /// Replies to the message that an access to such a path may announce.
    pub(in crate::commands::parts) fn serve_plugin(&mut self, path: &Path) {
        let is_runner = self.is_runner();
        let plugin = self.plugin().filter(|_| is_runner);
        let Some(plugin) = plugin else { return };
        let Some(message) = plugin.channel.receive(path) else { return };
        plugin.next = None;
        let runner = self.current;
        self.store.collect(|_| false);
        let replied = message.and_then(|message| {
            let order = self.on_plugin_message(message).unwrap_or(Order::Plain);
            self.set_current_process(runner);
            self.plugin().map_or(Ok(()), |plugin| plugin.channel.reply(&order))
        });
        if let Err(error) = replied {
            self.files.note_all_run(AllFilesRun::Plugin(error.to_string()));
        }
    }

    fn plugin(&mut self) -> Option<&mut Plugin> {
        self.suite_of(self.current)?.0.plugin.as_mut()
    }

    fn file(&mut self, id: u32) -> Option<&mut File> {
        self.plugin()?.files.get_mut(&id)
    }

    /// `None` stands for [`Order::Plain`].
    fn on_plugin_message(&mut self, message: Message) -> Option<Order> {
        let (suite, _) = self.suite_of(self.current)?;
        suite.is_accounted_for = true;
        match message {
            Message::Unfit { why } => {
                suite.has_threads |= matches!(why, AllFilesRun::Pool(_));
                // Its files run beside the others without their saying so.
                suite.is_parallel = true;
                self.files.note_all_run(why);
                None
            }
            Message::LookUp { id, is_beside_others, project, settings, worker } => {
                suite.is_parallel |= is_beside_others;
                let (must_run, settings) = (suite.must_run, BASE64_STANDARD.decode(settings).ok()?);
                let mut name = self.name_of_file(&worker.file);
                if !project.is_empty() {
                    name = format!("{name} ({project})");
                }
                self.files.note_file(&name);
                let differences = Vec::new();
                let file =
                    File { name, worker, settings, differences, must_run, state: State::Idle };
                self.plugin()?.files.insert(id, file);
                self.look_up_variant(id)
            }
            Message::Resume { id } => {
                let State::LookingUp(pending) = self.take_state(id)? else { return None };
                self.resume_file(id, pending)
            }
            Message::Checked { id, difference } => {
                let State::Checking(candidate) = self.take_state(id)? else { return None };
                match difference {
                    None => self.confirm(id, *candidate),
                    Some(difference) => {
                        self.file(id)?.differences.push(difference);
                        self.look_up_variant(id)
                    }
                }
            }
            Message::End { id, ending } => {
                let file = self.plugin()?.files.remove(&id)?;
                self.end_file(file, ending);
                None
            }
        }
    }

    fn take_state(&mut self, id: u32) -> Option<State> {
        Some(std::mem::replace(&mut self.file(id)?.state, State::Idle))
    }

    /// Looks a file up with the differences that are known so far.
    fn look_up_variant(&mut self, id: u32) -> Option<Order> {
        let suite = self.files.suites.get(&self.processes[self.current].member?.suite)?;
        let plugin = suite.plugin.as_ref()?;
        let file = plugin.files.get(&id)?;
        if file.differences.len() > MAX_DIFFERENCES {
            self.store.decline(file.name.clone(), Unrecordable::NoPart(NoPart::UnsteadyModules));
            return None;
        }
        if self.store.lost.is_some() {
            return None;
        }
        let begin = file.worker.clone().into_begin(plugin.identity)?;
        let mut question = self.question_of_file(suite, begin, file.name.clone());
        question.variables.add_setting("settings", Digest::of(&file.settings).as_bytes());
        if !file.differences.is_empty() {
            let digests = file.differences.iter().map(|it| &it.digest);
            let variant = digests.fold(Key::new("differences"), Key::with).finish();
            question.variables.add_setting("modules", variant.as_bytes());
        }
        // A run is held against the answer that it could have used, so even then that is found.
        let must_run = file.must_run;
        let lookup = self.lookup_of(Arc::new(question), must_run);
        self.file(id)?.must_run = lookup.must_run;
        self.wait_for(id, Lookup { must_run: false, ..lookup })
    }

    fn wait_for(&mut self, id: u32, lookup: Lookup) -> Option<Order> {
        let (host, changes) = (self.host_for(&lookup), self.changes);
        let pending = lookup.spawn(host, changes, Box::new(self.plugin()?.channel.wake_up(id)));
        self.file(id)?.state = State::LookingUp(pending);
        Some(Order::Wait)
    }

    fn resume_file(&mut self, id: u32, pending: Pending) -> Option<Order> {
        match self.settle(pending)? {
            Settled::Hit(candidate) => {
                let dialogue = candidate.hit.used.reply.stdout.as_ref()?.bytes()?;
                let dialogue = BASE64_STANDARD.encode(dialogue);
                self.file(id)?.state = State::Checking(candidate);
                Some(Order::Check { dialogue })
            }
            Settled::Miss(question, before) => {
                let file = self.file(id)?;
                let name = file.name.clone();
                let module = file.differences.last().map(|it| &it.module);
                let why = module.map(|it| format!("vitest resolves or compiles {it} otherwise"));
                self.files.explain_run(&name, why);
                self.plugin()?.next = Some((id, question, *before));
                Some(Order::Run)
            }
        }
    }

    /// Acts on a candidate whose requests have all got the recorded replies.
    fn confirm(&mut self, id: u32, candidate: Candidate) -> Option<Order> {
        if self.file(id)?.must_run {
            return self.wait_for(id, Lookup { must_run: true, ..candidate.lookup });
        }
        match self.accept(candidate) {
            Ok(_) => {
                self.plugin()?.files.remove(&id);
                Some(Order::Replay)
            }
            Err(again) => self.wait_for(id, again),
        }
    }

    /// Notes a new process, which is or descends from the runner's fork `fork`. Its parent had the
    /// role `parent`.
    pub(super) fn follow_fork(&mut self, fork: usize, parent: Option<Role>, pid: u32) {
        let Some(plugin) = self.plugin() else { return };
        if parent == Some(Role::Runner)
            && let Some((id, question, before)) = plugin.next.take()
            && let Some(file) = plugin.files.get_mut(&id)
        {
            file.state = State::Running { worker: fork, pids: vec![pid] };
            if let Some((suite, _)) = self.suite_of(fork) {
                suite.unfinished.insert(fork);
            }
            return self.start(&question, before);
        }
        let mut workers = Vec::new();
        for file in plugin.files.values_mut() {
            let State::Running { worker, pids } = &mut file.state else { continue };
            if *worker == fork {
                pids.push(pid);
            }
            workers.push(*worker);
        }
        // The stand-in of the runner adopts orphans. Any worker may have left this one.
        if parent == Some(Role::StandIn) {
            for (_, running) in self.running.iter_mut().filter(|(it, _)| workers.contains(it)) {
                running.with(|watcher| watcher.mark_unrecordable(Unrecordable::LeftRunning));
            }
        }
    }

    fn end_file(&mut self, file: File, ending: Ending) {
        let State::Running { worker, pids } = file.state else { return };
        let Ending { pid, has_failed, objection, dialogue, sources, compiled, code } = ending;
        let code = [code.as_bytes(), &file.settings].join(&b'\n');
        let objection = objection.map(|objection| match objection {
            Objection::CutShort => Unrecordable::Signal,
            Objection::Call(method) => Unrecordable::NotUnderstood(format!("vitest's {method}")),
            Objection::Attachment => Unrecordable::NoPart(NoPart::Attachment),
            Objection::Retried => Unrecordable::NoPart(NoPart::Retried),
            Objection::Shuffled => Unrecordable::NoPart(NoPart::Shuffled),
        });
        // Another thread of the runner may have started a process at the same moment.
        let objection =
            objection.or((pids.first() != Some(&pid)).then_some(Unrecordable::NotObserved));
        if let Some(running) = self.running.get_mut(&worker) {
            running.with(|watcher| {
                watcher.take_modules(&sources, &compiled, code);
                if let Some(why) = objection {
                    watcher.mark_unrecordable(why);
                }
            });
        }
        let output = BASE64_STANDARD.decode(dialogue).ok();
        let end = End {
            code: Some(has_failed.into()),
            left_running: pids.into_iter().any(observe::is_alive),
            output: output.map(|bytes| vec![(observe::Channel::Stdout, bytes)]),
            ..End::default()
        };
        self.set_current_process(worker);
        self.end(end, None);
    }
}

impl Worker {
    /// What a stand-in would say of its process. The file takes the place of an argument.
    fn into_begin(self, identity: Identity) -> Option<Begin> {
        let Self { file, mut argv, env, cwd } = self;
        argv.push(file.to_str()?.to_owned());
        Some(Begin {
            program: argv.first()?.into(),
            argv,
            env: env.into_iter().map(|(name, value)| (name.into(), value.into())).collect(),
            cwd,
            streams: Streams::CAPTURED,
            identity,
            descriptors: Vec::new(),
            is_leader: false,
            terms: Terms::default(),
        })
    }
}
