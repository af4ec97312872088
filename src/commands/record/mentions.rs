//! Finds inputs that no system call shows, by searching what a command read and produced.
//!
//! Reads of variables, of the host name and of the working directory cannot be observed. They count
//! for an answer where its text betrays them.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use foldhash::fast::RandomState;
use memchr::memmem;

use super::composed::Composed;
use super::idioms::{asks_for_folder_name, asks_processor, examines_path, split_makefile};
use super::linked;
use super::secrets::{self, MIN_VALUE_LEN};
use crate::commands::config::part::{PartKind, PartRule};
use crate::commands::key::input;
use crate::commands::key::input::{
    ALL_VARIABLES, HOST_NAME, Input, Inputs, KERNEL, Kind, NAMED_PARENTS, PROCESSOR,
};
use crate::commands::key::locations::Location;
use crate::commands::key::question::{MAX_HASHED_BYTES, Question};
use crate::commands::key::search_path;
use crate::commands::key::texts::{
    MAX_SEARCHED_BYTES, is_in_venv, read_known_length, read_searched_text,
};
use crate::commands::key::variables;
use crate::commands::key::{locations, way};
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::watcher::Observed;
use crate::commands::watcher::output::Printed;
use crate::commands::workspace::git::is_setting;
use crate::commands::workspace::rules::Rules;
use crate::compact::CollectMap;
use crate::memo::state::BaseDirs;

/// Any program may contain a shorter name by chance.
const MIN_NAME_LEN: usize = 4;
/// Any file may contain a shorter word by chance.
const MIN_WORKSPACE_NAME_LEN: usize = 3;
/// Larger files outside the workspace are data, whatever their names.
const MAX_SETTINGS_BYTES: usize = 64 * 1024;
/// Up to so many names are searched for one by one.
const MAX_SEARCHED_NAMES: usize = 32;
/// Where the scripts of the operating system are.
const SYSTEM_DIRS: [&str; 4] = ["/bin", "/usr/bin", "/usr/lib", "/usr/share"];
/// A relative path from a build script's directory to its package begins so, and depends on where
/// the checkout is.
const WAY_OUT_OF_BUILD: &[u8] = b"../../../../../";
/// Variables whose values count as whole words, however short they are.
const USER_NAMES: [&str; 2] = ["USER", "LOGNAME"];

/// The inputs that follow from mentions.
pub(crate) struct Mentions {
    pub(crate) inputs: Inputs,
    /// The locations that must be the same for a replay, although the exit status is valid without.
    pub(crate) for_replay: Inputs,
    /// The probed files of which nothing suggests that more than their type was asked for.
    pub(crate) only_probed: Vec<PathBuf>,
}

/// `written` has the contents of the command's files, and their names and link targets.
pub(crate) fn find(
    question: &Question,
    observed: &Observed,
    printed: &Printed,
    written: &[&[u8]],
) -> Result<Mentions, Unrecordable> {
    let (dirs, line) = (&question.dirs, question.line());
    let printed_locations: BTreeSet<_> =
        printed.pieces.iter().filter_map(|it| it.location).collect();
    let pieces: Vec<_> = printed.iter().filter(|(piece, _)| piece.location.is_none()).collect();
    let mut produced: Vec<&[u8]> = pieces.iter().map(|(_, bytes)| &bytes[..]).collect();
    let (mut found, mut for_replay) = (BTreeSet::new(), BTreeSet::new());
    if !is_message(question, printed) {
        for_replay.extend(printed_locations.iter().copied().map(Input::location));
        if produced.iter().any(|text| locations::climbs_to_root(text, dirs)) {
            for_replay.insert(Input::location(Location::Workspace));
        }
    }
    if !question.is_compiler() {
        let levels =
            printed.streams.iter().filter_map(|it| locations::level_of_parent_in(it, dirs));
        for_replay.extend(levels.map(Input::parent));
    }
    if produced.iter().any(|piece| locations::has_embedded_workspace(piece, dirs)) {
        for_replay.insert(Input::location(Location::Workspace));
    }
    for text in written {
        for_replay.extend(paths_in_file(text, dirs));
        let pieces = locations::split(text, dirs).into_iter();
        produced.extend(pieces.filter(|(_, it)| it.is_none()).map(|(range, _)| &text[range]));
    }
    let streams = printed.streams.iter().map(|stream| &stream[..]);
    let shared: Vec<_> = streams.chain(written.iter().copied()).chain([line.as_bytes()]).collect();
    secrets::reject(question, observed, &shared)?;

    let mut names = Names::new(question, observed);
    // The key lacks the workspace's path, so a path in an argument does not explain its name.
    let unexplained_name = names.unexplained_name;
    found.extend(names.add_text(&question.cwd, line.as_bytes()));
    let keyed_line = locations::portable_text(line.as_bytes(), dirs);
    names.unexplained_name = unexplained_name.filter(|name| !has_word(&keyed_line, name));
    names.add_files(line.as_bytes());
    // `env` prints the names of variables whose values are too short to be found.
    for text in &printed.streams {
        text.split(|byte| *byte == b'\n').for_each(|line| names.add_assigned(line));
    }
    match &question.part {
        Some(part) if part.rule.kind == PartKind::Compiler => {
            found.extend(reported_inputs(&part.rule, observed, dirs));
            let is_printed = printed_locations.contains(&Location::Workspace);
            found.extend(linked::named_in_project(part, observed, is_printed, dirs));
        }
        // All that a search could find counts anyway.
        Some(part)
            if matches!(part.rule.kind, PartKind::Test | PartKind::Script)
                && question.cwd.starts_with(&dirs.workspace) => {}
        _ => {
            names.add_variables(&observed.served_code);
            names.add_variables_of_tools(&observed.variable_lists);
            found.extend(names.add_read_files(observed, &printed_locations));
            found.extend(named_outside(&observed.read_outside, question, &mut names.composed));
            found.extend(names.composed.leads_back().then(|| Input::location(Location::Workspace)));
            if question.part.is_some() {
                names.add_scripts(&observed.read_outside);
            } else {
                let texts = observed.neighbors.iter().filter_map(|it| read_searched_text(it));
                texts.for_each(|text| names.add_variables(&text));
            }
            // The command can only have got that name from the path.
            let is_produced = |name| produced.iter().any(|text| has_word(text, name));
            if names.unexplained_name.is_some_and(is_produced) {
                for_replay.insert(Input::location(Location::Workspace));
            }
        }
    }
    found.extend(linked::named_outside(question, &observed.read_outside));
    // No search of machine code is reliable: it may compute a name, or have a path in pieces.
    if observed.has_run_own_code {
        found.insert(Input::new(Kind::Variable, ALL_VARIABLES));
        names.probed.clear();
        let leads_out = produced.iter().any(|text| memmem::find(text, WAY_OUT_OF_BUILD).is_some());
        if question.cwd.starts_with(&dirs.workspace) || leads_out && !question.is_compiler() {
            for_replay.extend(Location::ALL.map(Input::location));
        }
        let runs_itself = matches!(question.part_kind(), Some(PartKind::Test | PartKind::Script));
        for_replay.extend(runs_itself.then(|| Input::new(Kind::Machine, PROCESSOR)));
    }
    found.extend(names.variables.iter().map(|name| Input::new(Kind::Variable, name)));
    found.extend(values_in(question, &produced));
    let is_produced = |way: Vec<u8>| produced.iter().any(|it| memmem::find(it, &way).is_some());
    if way::into_workspace(dirs).is_some_and(is_produced) {
        for_replay.insert(Input::location(Location::Workspace));
    }
    found.extend(search_path_in(&observed.inputs, &shared[..shared.len() - 1]));
    Ok(Mentions {
        inputs: found.into_iter().map(|input| input.now(dirs)).collect_large_map(),
        for_replay: for_replay.into_iter().map(|input| input.now(dirs)).collect_large_map(),
        only_probed: names.probed.into_values().flatten().collect(),
    })
}

/// Only in the messages of a check or a build is a path known to be that of the checkout.
fn is_message(question: &Question, printed: &Printed) -> bool {
    let is_of_tool = match question.part_kind() {
        Some(PartKind::Compiler) => true,
        Some(PartKind::Test | PartKind::Script | PartKind::TestFile) => false,
        Some(PartKind::Command) | None => {
            let profiles = question.project.profiles().of_line(&question.argv);
            question.is_check || profiles.iter().any(|(it, _)| it.build.is_some())
        }
    };
    // cargo's id `file:///code/app#1.0` has the name of the package only if the folder has another.
    let id = [b"file://", question.dirs.workspace.as_os_str().as_encoded_bytes(), b"#"].concat();
    let is_plain = |text: &[u8]| !text.contains(&0) && memchr::memmem::find(text, &id).is_none();
    is_of_tool && printed.streams.iter().all(|stream| is_plain(stream))
}

/// The inputs for the paths in written files. Binary files need not set a path apart from what
/// precedes it.
fn paths_in_file(text: &[u8], dirs: &BaseDirs) -> Vec<Input> {
    let contains = |it: &Location| it.path(dirs).is_some_and(|it| has_in_any_width(text, it));
    let mut found: Vec<_> =
        Location::ALL.into_iter().filter(contains).map(Input::location).collect();
    if contains(&Location::Workspace) || locations::has_workspace_as_symbol(text, dirs) {
        // After `cd` through a symlink, a shell gives the same checkout another path.
        found.extend([Input::location(Location::Workspace), Input::new(Kind::Variable, "PWD")]);
    }
    found.extend(locations::level_of_parent_in(text, dirs).map(Input::parent));
    if locations::climbs_to_root(text, dirs) {
        found.push(Input::location(Location::Workspace));
    }
    found
}

/// Whether a file has a path as bytes, or as UTF-16 or UTF-32 of either byte order. The `assert` of
/// MinGW takes a wide string.
fn has_in_any_width(text: &[u8], path: &[u8]) -> bool {
    let pieces: Vec<_> = path.chunks(1).collect();
    let widths = if memchr::memchr(0, text).is_some() { &[1, 2, 4][..] } else { &[1] };
    widths.iter().any(|width| memmem::find(text, &pieces.join(&[0; 3][..width - 1])).is_some())
}

fn has_word(text: &[u8], word: &[u8]) -> bool {
    let is_edge = |at: Option<&u8>| at.is_none_or(|byte| !byte.is_ascii_alphanumeric());
    memmem::find_iter(text, word)
        .any(|at| is_edge(text[..at].last()) && is_edge(text.get(at + word.len())))
}

/// The variables that a compiler has asked for, whether they were set or not. rustc names them in
/// its dependency file, as `# env-dep:NAME=VALUE` or `# env-dep:NAME`. It also records the path of
/// each file that it lists there as `PATH:`, even of a binary one that a macro has included.
fn reported_inputs(rule: &PartRule, observed: &Observed, dirs: &BaseDirs) -> Vec<Input> {
    let mut files =
        observed.changes.iter().filter(|it| rule.is_dependency_file(&it.path)).peekable();
    // Without a report, code that runs within the compiler may have read any.
    if rule.loads_macros && files.peek().is_none() {
        return vec![Input::new(Kind::Variable, ALL_VARIABLES)];
    }
    let mut found = Vec::new();
    for change in files {
        let text = fs::read(&change.path).unwrap_or_default();
        let lines = text.split(|byte| *byte == b'\n');
        for source in lines.clone().filter(|line| rule.loads_macros && line.ends_with(b":")) {
            found.extend(locations::named_in(source, dirs).into_iter().map(Input::location));
        }
        for comment in lines.filter_map(|line| line.strip_prefix(b"#")) {
            let label = comment.split(|byte| *byte == b'=').next().unwrap_or_default();
            let name = label.rsplit(|byte| b": ".contains(byte)).next().unwrap_or_default();
            found.extend((!name.is_empty()).then(|| Input::new(Kind::Variable, name)));
        }
    }
    found
}

/// Finds the names of ambient variables and of probed files.
struct Names<'a> {
    question: &'a Question,
    measuring_words: &'a [String],
    variables: BTreeSet<String>,
    composed: Composed<'a>,
    /// The name of the workspace, until it is found in an argument or in a file of the project.
    unexplained_name: Option<&'a [u8]>,
    /// The probed files that nothing has named so far, by the longest word in their names.
    probed: HashMap<Vec<u8>, Vec<PathBuf>, RandomState>,
}

impl<'a> Names<'a> {
    fn new(question: &'a Question, observed: &'a Observed) -> Self {
        let mut probed: HashMap<_, Vec<_>, _> = HashMap::default();
        for path in &observed.probed {
            let name = path.file_name().unwrap_or_default().as_encoded_bytes();
            let word = file_names(name).max_by_key(|word| word.len()).unwrap_or_default();
            probed.entry(word.to_owned()).or_default().push(path.clone());
        }
        let measuring_words = &observed.measuring_words;
        let name = question.dirs.workspace.file_name().map(OsStr::as_encoded_bytes);
        let unexplained_name = name.filter(|name| name.len() >= MIN_WORKSPACE_NAME_LEN);
        let (variables, composed) = (BTreeSet::new(), Composed::new(&question.dirs));
        Self { question, measuring_words, variables, composed, unexplained_name, probed }
    }

    /// Searches the project's files that the command read. Returns the inputs that are no names.
    fn add_read_files(
        &mut self,
        observed: &Observed,
        printed_locations: &BTreeSet<Location>,
    ) -> Vec<Input> {
        let mut found = Vec::new();
        for (path, is_installed) in &observed.read {
            let Ok(file) = fs::metadata(path) else { continue };
            let is_executable = !is_installed && file.mode() & 0o111 != 0 && !is_in_venv(path);
            let limit = if is_executable { MAX_HASHED_BYTES } else { MAX_SEARCHED_BYTES };
            if !file.is_file() || file.len() > limit {
                continue;
            }
            let text = read_known_length(path, file.len());
            if is_executable && text.starts_with(b"\x7fELF") {
                self.add_variables_of_program(&text);
            }
            for (_, location) in locations::split(&text, &self.question.dirs) {
                // In a copy of the workspace, and for another user, it still leads to the original.
                let counts = |location: &Location| {
                    *location == Location::Workspace
                        || !is_installed && !text.contains(&0)
                        || printed_locations.contains(location)
                };
                found.extend(location.filter(counts).map(Input::location));
            }
            if *is_installed {
                let is_named = |it: &&String| memmem::find(&text, it.as_bytes()).is_some();
                for name in observed.package_variables.iter().filter(is_named) {
                    self.add_variables(name.as_bytes());
                }
            } else if observed.makefiles.contains(path) {
                let (code, comments) = split_makefile(&text);
                self.unexplained_name.take_if(|name| has_word(&comments, name));
                found.extend(self.add_own_file(path, &code));
            } else {
                found.extend(self.add_own_file(path, &text));
                found.extend(asks_processor(&text).then(|| Input::new(Kind::Machine, PROCESSOR)));
            }
        }
        for (path, text) in &observed.former_texts.texts {
            let named = locations::split(text, &self.question.dirs).into_iter();
            found.extend(named.filter_map(|(_, location)| location.map(Input::location)));
            found.extend(self.add_own_file(path, text));
        }
        found
    }

    /// Adds the variables that tools have noted in these files, and those that make or a shell
    /// would expand within the value of another one.
    fn add_variables_of_tools(&mut self, lists: &[PathBuf]) {
        for list in lists.iter().flat_map(fs::read) {
            self.add_variables(&list);
            self.variables.extend(variables::has_word(&list, "PATH").then(|| "PATH".into()));
        }
        let profiles = self.question.project.profiles();
        for (name, value) in &self.question.env {
            let value = value.as_encoded_bytes();
            if profiles.is_ambient(&name.to_string_lossy()) {
                continue;
            }
            // `spells_workspace` knows the ways from the home directory.
            if name != "HOME" {
                self.composed.add(value);
            }
            if value.contains(&b'$') {
                self.add_variables(value);
            }
        }
    }

    /// Searches the texts outside the project. A whole would have found the variables that it gives
    /// to them in its own files, which a nested run lacks. Of installed software, only scripts are
    /// searched, and none of the system.
    fn add_scripts(&mut self, outside: &[PathBuf]) {
        let install_dirs = self.question.install_dirs();
        for path in outside.iter().filter(|it| !SYSTEM_DIRS.iter().any(|dir| it.starts_with(dir))) {
            let Some(text) = read_searched_text(path) else { continue };
            if is_users_script(path, &text, &install_dirs) {
                self.add_variables(&text);
            }
        }
    }

    /// Searches a file of the project. Returns the input for where that is, if it counts.
    fn add_own_file(&mut self, path: &Path, text: &[u8]) -> Option<Input> {
        let relative = self.question.dirs.portable_name(path);
        self.unexplained_name.take_if(|name| has_word(&relative, name));
        // Settings name a `README.md` without asking for its size.
        if !is_setting(path) {
            self.add_files(text);
        }
        // The address of a remote has the name of the project, which every clone prints as its own.
        let unexplained_name = self.unexplained_name.filter(|_| relative.starts_with(b".git/"));
        let found = self.add_text(path.parent()?, text);
        self.unexplained_name = self.unexplained_name.or(unexplained_name);
        found
    }

    /// The same for any text whose relative paths begin in `dir`.
    fn add_text(&mut self, dir: &Path, text: &[u8]) -> Option<Input> {
        self.unexplained_name.take_if(|name| has_word(text, name));
        self.add_variables(text);
        self.composed.add(text);
        let is_spelled = locations::spells_workspace(text, dir, &self.question.dirs);
        (is_spelled || asks_for_folder_name(text)).then(|| Input::location(Location::Workspace))
    }

    fn add_variables(&mut self, text: &[u8]) {
        let project = &self.question.project;
        let mut words: HashSet<_, RandomState> = variables::upper_case_words(text).collect();
        // Node gives this variable to a test as `t.workerId`.
        if self.question.test_file().is_some() && variables::has_word(text, "workerId") {
            words.insert("NODE_TEST_WORKER_ID");
        }
        // The command depends on the script that has made such a `PATH`, but the file does not.
        let has_own_path = self.question.test_file().is_some_and(|it| !it.own_path.is_empty());
        let counts = |name: &&str| {
            (project.profiles().is_ambient(name)
                || *name == "PATH" && (has_own_path || examines_path(text)))
                && project.passes(name.as_ref())
        };
        self.variables.extend(words.into_iter().filter(counts).map(str::to_owned));
    }

    /// Machine code does not set its texts apart. Rust joins them, and a linker makes `TERM` the
    /// end of `COLORTERM`.
    fn add_variables_of_program(&mut self, code: &[u8]) {
        let is_name_byte = |it: &u8| it.is_ascii_uppercase() || it.is_ascii_digit() || *it == b'_';
        let runs = code.split(|byte| !is_name_byte(byte)).filter(|run| run.len() >= MIN_NAME_LEN);
        let runs = runs.collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>().join(&b' ');
        let profiles = self.question.project.profiles();
        let listed = profiles.iter().flat_map(|profile| &profile.ambient).map(String::as_str);
        let set = self.question.env.iter().filter_map(|(name, _)| name.to_str());
        for name in listed.chain(set).filter(|name| name.len() >= MIN_NAME_LEN) {
            if memmem::find(&runs, name.as_bytes()).is_some() {
                self.add_variables(name.as_bytes());
            }
        }
    }

    fn add_assigned(&mut self, line: &[u8]) {
        if let Some(end) = memchr::memchr(b'=', line) {
            self.add_variables(&line[..end]);
        }
    }

    fn add_files(&mut self, code: &[u8]) {
        if self.probed.is_empty() {
            return;
        }
        // A search for one name is far faster than splitting the text.
        let occurs = |word: &[u8]| memmem::find(code, word).is_some();
        if self.probed.len() > MAX_SEARCHED_NAMES || self.probed.keys().any(|it| occurs(it)) {
            file_names(code).for_each(|word| drop(self.probed.remove(word)));
        }
        if self.measuring_words.iter().any(|word| variables::has_word(code, word)) {
            self.probed.retain(|word, _| word == b".git");
        }
    }
}

/// The inputs for what files outside the workspace say about its path. All checkouts share them.
///
/// One that names this checkout, as an editable install does, leads here from the others too. And
/// settings may apply to another checkout only, as those of `rustup override` do.
fn named_outside(
    files: &[PathBuf],
    question: &Question,
    composed: &mut Composed<'_>,
) -> Vec<Input> {
    let (dirs, install_dirs, mut found) = (&question.dirs, question.install_dirs(), Vec::new());
    let rules = Rules::new(question);
    for path in files {
        let Some(text) = read_searched_text(path) else { continue };
        let pieces = locations::split(&text, dirs);
        let names = |location| pieces.iter().any(|it| it.1 == Some(location));
        // `/etc/passwd` names every home directory, and manuals name `/root` and `/tmp`.
        if !path.starts_with("/etc") && !path.starts_with("/usr") {
            composed.add_outside(path, &text);
            found.extend(names(Location::Home).then(|| Input::location(Location::Home)));
        }
        if names(Location::Workspace)
            || locations::spells_workspace_from_home(&text, dirs)
            || is_users_script(path, &text, &install_dirs)
                && !rules.is_installed(path)
                && asks_for_folder_name(&text)
        {
            found.push(Input::location(Location::Workspace));
        }
        let is_installed = path.starts_with("/usr/lib") || path.starts_with("/usr/share");
        if is_setting(path)
            && !is_installed
            && text.len() <= MAX_SETTINGS_BYTES
            && (text.contains(&b'/')
                || path.parent().is_some_and(|it| dirs.workspace.starts_with(it)))
        {
            let name = [NAMED_PARENTS.as_bytes(), &dirs.portable_name(path)].concat();
            found.push(Input::new(Kind::Machine, name));
        }
    }
    found
}

/// Whether a text outside the project may be a script, and is neither the system's nor a library of
/// installed software.
fn is_users_script(path: &Path, text: &[u8], install_dirs: &[PathBuf]) -> bool {
    !SYSTEM_DIRS.iter().any(|dir| path.starts_with(dir))
        && (text.starts_with(b"#!") || !install_dirs.iter().any(|dir| path.starts_with(dir)))
}

/// The words of a text that could be names of files.
fn file_names(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(|byte| !byte.is_ascii_alphanumeric() && !matches!(byte, b'_' | b'.' | b'-'))
}

/// The inputs for what these texts show of the `PATH`: its folders, or where a program was found.
fn search_path_in(inputs: &Inputs, texts: &[&[u8]]) -> Vec<Input> {
    let occurs = |path: &[u8], is_whole: bool| {
        let finder = memmem::Finder::new(path);
        let goes_on = |byte: &u8| byte.is_ascii_alphanumeric() || b"_-/".contains(byte);
        let stands_at = |text: &[u8], at: usize| {
            !(text.get(at + path.len()).is_some_and(goes_on)
                || is_whole && text[..at].last().is_some_and(goes_on))
        };
        texts.iter().any(|text| finder.find_iter(text).any(|at| stands_at(text, at)))
    };
    let programs = inputs.keys().filter(|input| input.kind == Kind::Program);
    let is_shown = |input: &&Input| occurs(&[b"/", input.subject()].concat(), false);
    let is_exposed =
        search_path::current().is_exposed(|dir| occurs(dir.as_os_str().as_encoded_bytes(), true));
    let text = is_exposed.then(|| Input::new(Kind::Variable, "PATH"));
    let as_written = |it: &Input| Input::new(Kind::Program, search_path::as_written(&it.name));
    programs.filter(is_shown).map(as_written).chain(text).collect()
}

/// The ambient variables and properties of the machine whose values occur in these texts.
fn values_in(question: &Question, texts: &[&[u8]]) -> Vec<Input> {
    let occurs = |value: &[u8], may_be_short: bool| {
        if value.len() >= MIN_VALUE_LEN {
            return texts.iter().any(|text| memmem::find(text, value).is_some());
        }
        may_be_short && !value.is_empty() && texts.iter().any(|text| has_word(text, value))
    };
    let mut found = Vec::new();
    for (name, value) in &question.env {
        let name = name.to_str().filter(|name| question.project.profiles().is_ambient(name));
        let name = name.filter(|it| occurs(value.as_encoded_bytes(), USER_NAMES.contains(it)));
        // A prompt may hold the name of the project, which is in its output for other reasons.
        let is_project = question.dirs.workspace.file_name() == Some(value);
        let name = name.filter(|name| !is_project || USER_NAMES.contains(name));
        found.extend(name.map(|name| Input::new(Kind::Variable, name)));
    }
    for name in [HOST_NAME, KERNEL] {
        let value = input::machine_property(name, &question.dirs);
        // `hostname -s` and prompts leave the domain out.
        let short = value.split(|byte| *byte == b'.').next().filter(|_| name == HOST_NAME);
        found
            .extend(occurs(short.unwrap_or(&value), true).then(|| Input::new(Kind::Machine, name)));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_found_in_wide_strings() {
        let narrow = "at /src/app/a.c";
        let utf16: Vec<_> = narrow.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let utf32: Vec<_> = narrow.chars().flat_map(|it| u32::from(it).to_be_bytes()).collect();
        for text in [narrow.as_bytes(), &utf16, &utf32] {
            assert!(has_in_any_width(text, b"/src/app"));
            assert!(!has_in_any_width(text, b"/src/lib"));
        }
    }
}
