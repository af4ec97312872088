//! Tools are remembered as long as what they read is the same, and never longer.

mod arguments;
#[cfg(target_os = "linux")]
mod commands;
mod direct;
mod forget;
mod identity;
mod nested;
mod nested_tapes;
mod notes;
#[cfg(unix)]
mod owners;
mod paid;
mod policies;
mod spans;
mod stale;
mod values;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io};

use evalmesh::eval::Origin;
use evalmesh::id::ContentId;
use evalmesh::reply::Reply;
use evalmesh::request::{Class, Code, Engine, Program, Request};
use evalmesh::tools::{Called, Host, Policy, Tool, ToolFailure};
use evalmesh::{Call, Node, ToolError};
use tempfile::TempDir;

/// A tool that runs a script: `read a`, `exists a`, `list a`, `glob a`, `env A`, `now`, or `follow
/// a`, which reads the file whose name is in `a`. It returns what it saw.
type Script = Tool<Vec<String>, Vec<String>, ToolError>;

async fn step(call: &Call, step: &str) -> Result<String, ToolError> {
    let (verb, name) = step.split_once(' ').unwrap_or((step, ""));
    Ok(match verb {
        "read" => call.read_to_string(name).await?,
        "try" => call.read_to_string(name).await.unwrap_or_else(|error| error.kind().to_string()),
        "exists" => call.exists(name).await?.to_string(),
        "list" => call.list(name).await?.join(" "),
        "glob" => call.glob(name).await?.join(" "),
        "env" => call.env(name).unwrap_or_default(),
        "now" => format!("{:?}", call.now()),
        "follow" => call.read_to_string(call.read_to_string(name).await?.trim()).await?,
        _ => panic!("{step}"),
    })
}

struct Fixture {
    node: Node,
    runs: Arc<AtomicU64>,
    folder: TempDir,
    tool: Script,
}

impl Fixture {
    fn new() -> Self {
        Self::of(Node::builder().start().expect("a node in memory"))
    }

    fn of(node: Node) -> Self {
        let (runs, folder) = (Arc::<AtomicU64>::default(), tempfile::tempdir().expect("a folder"));
        let counted = Arc::clone(&runs);
        let tool = node.tool("script", 1, move |call: Call, steps: Vec<String>| {
            let runs = Arc::clone(&counted);
            async move {
                runs.fetch_add(1, Ordering::SeqCst);
                let mut seen = Vec::new();
                for one in steps {
                    seen.push(step(&call, &one).await?);
                }
                Ok::<_, ToolError>(seen)
            }
        });
        let tool = tool.in_dir(folder.path());
        Self { node, runs, folder, tool }
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.folder.path().join(name);
        fs::create_dir_all(path.parent().expect("below the folder")).expect("made");
        fs::write(path, text).expect("written");
    }

    async fn call(&self, steps: &[&str]) -> Result<Called<Vec<String>>, ToolFailure> {
        call(&self.tool, steps).await
    }

    /// Calls the tool. Returns what it saw, and whether it ran.
    async fn sees(&self, steps: &[&str]) -> (String, bool) {
        let before = self.runs.load(Ordering::SeqCst);
        let called = self.call(steps).await.expect("an answer");
        (called.value.join("|"), self.runs.load(Ordering::SeqCst) > before)
    }
}

async fn call(tool: &Script, steps: &[&str]) -> Result<Called<Vec<String>>, ToolFailure> {
    tool.call(&steps.iter().map(|step| (*step).to_owned()).collect()).await
}

/// What this thread logs.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    fn start() -> (Self, tracing::subscriber::DefaultGuard) {
        let log = Self::default();
        let writer = log.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(tracing::Level::DEBUG)
            .with_ansi(false)
            .with_writer(move || writer.clone())
            .finish();
        (log, tracing::subscriber::set_default(subscriber))
    }

    fn text(&self) -> String {
        String::from_utf8(self.0.lock().expect("nobody panics").clone()).expect("text")
    }
}

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().expect("nobody panics").write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Records an observation of version 1 of a tool in the form of c804c23. `path` is the function's.
async fn record_as_released(
    node: &Node,
    (name, path): (&str, &str),
    arguments: &str,
    value: &str,
) -> ContentId {
    let kind = name.parse().expect("a name");
    let code = Code::Opaque { key: bytes::Bytes::new(), kind, version: 1 };
    let program = Program { engine: Engine::Tool, abi: 1, code, entry: path.to_owned() };
    let request = Request::new(program).class(Class::Observed).stdin(arguments.to_owned());
    node.record(request, Reply::ok(value.to_owned())).await.expect("recorded")
}

fn ran(text: &str) -> (String, bool) {
    (text.to_owned(), true)
}

fn hit(text: &str) -> (String, bool) {
    (text.to_owned(), false)
}

#[tokio::test]
async fn an_edit_leads_to_another_answer_and_back() {
    let at = Fixture::new();
    at.write("a", "one");
    assert_eq!(at.sees(&["read a"]).await, ran("one"));
    assert_eq!(at.sees(&["read a"]).await, hit("one"));
    at.write("a", "two");
    assert_eq!(at.sees(&["read a"]).await, ran("two"), "of equal size, in the same second");
    for _ in 0..10 {
        at.write("a", "one");
        assert_eq!(at.sees(&["read a"]).await, hit("one"));
        at.write("a", "two");
        assert_eq!(at.sees(&["read a"]).await, hit("two"));
    }
    at.write("unread", "x");
    assert_eq!(at.sees(&["read a"]).await, hit("two"));
}

#[tokio::test]
async fn what_was_looked_for_in_vain_counts() {
    let at = Fixture::new();
    assert_eq!(at.sees(&["try a", "exists b"]).await, ran("entity not found|false"));
    assert_eq!(at.sees(&["try a", "exists b"]).await, hit("entity not found|false"));
    at.write("b", "");
    assert_eq!(at.sees(&["try a", "exists b"]).await, ran("entity not found|true"));
    at.write("a", "there");
    assert_eq!(at.sees(&["try a", "exists b"]).await, ran("there|true"));
    fs::remove_file(at.folder.path().join("a")).expect("there");
    assert_eq!(at.sees(&["try a", "exists b"]).await, hit("entity not found|true"));
    at.write("b", "other content");
    assert_eq!(at.sees(&["try a", "exists b"]).await, hit("entity not found|true"));
}

#[tokio::test]
async fn folders_count_by_their_names() {
    let at = Fixture::new();
    at.write("d/a", "1");
    assert_eq!(at.sees(&["list d"]).await, ran("a"));
    at.write("d/a", "2");
    assert_eq!(at.sees(&["list d"]).await, hit("a"));
    at.write("d/b/c", "");
    assert_eq!(at.sees(&["list d"]).await, ran("a b/"));
    fs::remove_dir_all(at.folder.path().join("d/b")).expect("there");
    assert_eq!(at.sees(&["list d"]).await, hit("a"));
}

#[tokio::test]
async fn a_pattern_counts_by_what_matches() {
    let at = Fixture::new();
    at.write("src/a.rs", "");
    at.write("src/deep/b.rs", "");
    at.write("c.rs", "");
    assert_eq!(at.sees(&["glob src/**/*.rs"]).await, ran("src/a.rs src/deep/b.rs"));
    at.write("src/notes", "");
    at.write("src/a.rs", "changed");
    assert_eq!(at.sees(&["glob src/**/*.rs"]).await, hit("src/a.rs src/deep/b.rs"));
    at.write("src/new/d.rs", "");
    assert_eq!(at.sees(&["glob src/**/*.rs"]).await, ran("src/a.rs src/deep/b.rs src/new/d.rs"));
    assert!(at.call(&["glob ["]).await.is_err());
}

#[tokio::test]
async fn what_it_reads_next_may_depend_on_what_it_read() {
    let at = Fixture::new();
    for (name, text) in [("which", "a"), ("a", "in a"), ("b", "in b")] {
        at.write(name, text);
    }
    assert_eq!(at.sees(&["follow which"]).await, ran("in a"));
    at.write("which", "b");
    assert_eq!(at.sees(&["follow which"]).await, ran("in b"));
    assert_eq!(at.sees(&["follow which"]).await, hit("in b"));
    at.write("b", "new");
    assert_eq!(at.sees(&["follow which"]).await, ran("new"));
    at.write("which", "a");
    at.write("b", "in b");
    assert_eq!(at.sees(&["follow which"]).await, hit("in a"));
}

#[cfg(unix)]
#[tokio::test]
async fn links_count_by_what_is_behind_them() {
    let at = Fixture::new();
    let link = at.folder.path().join("link");
    at.write("a", "in a");
    at.write("b", "in b");
    std::os::unix::fs::symlink("a", &link).expect("a link");
    assert_eq!(at.sees(&["read link"]).await, ran("in a"));
    fs::remove_file(&link).expect("there");
    std::os::unix::fs::symlink("b", &link).expect("a link");
    assert_eq!(at.sees(&["read link"]).await, ran("in b"));
    fs::remove_file(&link).expect("there");
    std::os::unix::fs::symlink("link", &link).expect("a link to itself");
    assert!(at.call(&["read link"]).await.is_err());
    assert!(at.call(&["read link"]).await.is_err());
    assert_eq!(at.runs.load(Ordering::SeqCst), 3, "an error is remembered, too");
}

#[tokio::test]
async fn equal_trees_share_answers_wherever_they_are() {
    let at = Fixture::new();
    at.write("one/a", "text");
    at.write("two/a", "text");
    let [one, two] = ["one", "two"].map(|name| at.tool.in_dir(at.folder.path().join(name)));
    assert_eq!(call(&one, &["read a"]).await.expect("an answer").origin, Origin::Computed);
    assert_eq!(call(&two, &["read a"]).await.expect("an answer").origin, Origin::Ram);
}

#[tokio::test]
async fn callers_with_different_files_at_the_same_moment_get_their_own_answers() {
    let at = Fixture::new();
    let mut callers = tokio::task::JoinSet::new();
    for n in 0..40 {
        let (name, text) = (format!("{n}"), format!("text {}", n % 4));
        at.write(&format!("{name}/a"), &text);
        let tool = at.tool.in_dir(at.folder.path().join(name));
        callers.spawn(async move {
            let called = call(&tool, &["read a"]).await.expect("an answer");
            assert_eq!(called.value, [text]);
        });
    }
    callers.join_all().await;
    assert!(at.runs.load(Ordering::SeqCst) <= 8, "{:?}", at.runs);
}

#[tokio::test]
async fn an_absolute_path_is_a_file_of_that_folder_alone() {
    let at = Fixture::new();
    at.write("one/a", "text");
    at.write("two/a", "text");
    let [one, two] = ["one", "two"].map(|name| at.tool.in_dir(at.folder.path().join(name)));
    let path = at.folder.path().join("one/a");
    let read = format!("read {}", path.to_str().expect("UTF-8"));
    assert_eq!(call(&one, &[&read]).await.expect("an answer").value, ["text"]);
    assert!(call(&two, &[&read]).await.is_err(), "it is outside of this one");
    assert_eq!(call(&one, &[&read]).await.expect("an answer").origin, Origin::Ram);
}

#[tokio::test]
async fn many_callers_of_a_tool_that_is_not_remembered_all_get_an_answer() {
    let at = Fixture::new();
    let mut callers = tokio::task::JoinSet::new();
    for _ in 0..50 {
        let tool = at.tool.clone();
        callers.spawn(async move { call(&tool, &["now"]).await.expect("an answer") });
    }
    let mut times: Vec<_> =
        callers.join_all().await.into_iter().map(|called| called.value).collect();
    times.sort();
    times.dedup();
    assert_eq!(times.len(), 50, "each got an answer of its own");
}

#[tokio::test]
async fn nothing_is_kept_of_what_is_not_known() {
    let at = Fixture::new();
    assert_eq!(at.sees(&[]).await, ran(""), "it may have read anything");
    assert_eq!(at.sees(&[]).await, ran(""));
    at.write("a", "text");
    for _ in 0..2 {
        assert!(at.sees(&["read a", "now"]).await.1);
    }
    let pure = at.tool.clone().pure();
    call(&pure, &[]).await.expect("an answer");
    assert_eq!(call(&pure, &[]).await.expect("an answer").origin, Origin::Ram);
}

#[tokio::test]
async fn a_file_that_changes_while_the_tool_runs_is_not_remembered() {
    let node = Node::builder().start().expect("a node in memory");
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("a");
    fs::write(&path, "before").expect("written");
    let written = path.clone();
    let tool = node.tool("twice", 1, move |call: Call, (): ()| {
        let path = written.clone();
        async move {
            let first = call.read_to_string("a").await?;
            fs::write(&path, "after")?;
            Ok::<_, ToolError>((first, call.read_to_string("a").await?))
        }
    });
    let tool = tool.in_dir(folder.path());
    let called = tool.call(&()).await.expect("an answer");
    assert_eq!((called.value, called.id), (("before".to_owned(), "after".to_owned()), None));
    let called = tool.call(&()).await.expect("an answer");
    assert_eq!(called.value, ("after".to_owned(), "after".to_owned()));
}

#[tokio::test]
async fn a_tool_depends_on_what_those_read_that_it_asks() {
    let at = Fixture::new();
    at.write("a", "one");
    let inner = at.tool.clone();
    let outer = at.node.tool("outer", 1, move |call: Call, (): ()| {
        let inner = inner.clone();
        async move {
            let asked = call.ask(&inner, &vec!["read a".to_owned()]).await?;
            Ok::<_, ToolError>(asked.value.concat() + "!")
        }
    });
    let outer = outer.in_dir(at.folder.path());
    let asked = async || outer.call(&()).await.expect("an answer");
    assert_eq!(asked().await.value, "one!");
    assert_eq!(asked().await.origin, Origin::Ram);
    at.write("a", "two");
    assert_eq!(asked().await.value, "two!");
    at.write("a", "one");
    assert_eq!(asked().await.origin, Origin::Ram);
    assert!(at.tool.forget(&vec!["read a".to_owned()]).await.expect("taken back"));
    assert_eq!(asked().await.origin, Origin::Computed, "what it was made of was taken back");
}

#[tokio::test]
async fn bad_tools_and_paths_are_errors_and_the_node_lives() {
    let at = Fixture::new();
    let divides = at.node.tool("divides", 1, async |_: Call, n: u8| Ok::<_, ToolError>(10 / n));
    assert!(matches!(divides.call(&0).await, Err(ToolFailure::Node(_))), "it panics");
    for outside in ["read ../a", "read /etc/hosts"] {
        let failed = at.call(&[outside]).await.expect_err("it is outside");
        assert!(failed.to_string().contains("is outside of"), "{failed}");
    }
    at.write("a", "text");
    assert_eq!(at.sees(&["read a"]).await, ran("text"));
}

#[test]
fn tools_need_no_runtime_and_outlive_the_one_that_ran_them() {
    let folder = tempfile::tempdir().expect("a folder");
    let start = || Node::builder().data_dir(folder.path().join("data")).start().expect("starts");
    let first = {
        let at = Fixture::of(start());
        fs::create_dir_all(folder.path().join("work")).expect("made");
        fs::write(folder.path().join("work/a"), "text").expect("written");
        let tool = at.tool.in_dir(folder.path().join("work"));
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let called = runtime.block_on(call(&tool, &["read a"])).expect("an answer");
        at.node.shutdown();
        called.value
    };
    let at = Fixture::of(start());
    let tool = at.tool.in_dir(folder.path().join("work"));
    let called = blocking(call(&tool, &["read a"])).expect("an answer");
    assert_eq!((called.value, called.origin), (first, Origin::Disk));
    fs::write(folder.path().join("work/a"), "other").expect("written");
    assert_eq!(blocking(call(&tool, &["read a"])).expect("an answer").value, ["other"]);
}

#[tokio::test]
async fn an_answer_can_be_explained_and_taken_back_on_the_command_line() {
    let folder = tempfile::tempdir().expect("a folder");
    let data = folder.path().join("data");
    let at = Fixture::of(Node::builder().data_dir(&data).control().start().expect("a node"));
    at.write("a", "text");
    at.write("b", "text");
    let id = at.call(&["read a", "exists b"]).await.expect("an answer").id.expect("recorded");
    let explain = async || {
        let (id, data, dir) = (id.to_string(), data.clone(), at.folder.path().to_owned());
        let run = move || {
            let [data, dir] = [&data, &dir].map(|path| path.to_str().expect("UTF-8"));
            crate::cli::evalmesh(&["explain", &id, "--data", data, "--dir", dir])
        };
        let output = tokio::task::spawn_blocking(run).await.expect("it ends");
        crate::cli::text(&output.stdout)
    };
    let told = explain().await;
    assert!(told.contains("read       a\n") && told.contains("looked for b\n"), "{told}");
    at.write("a", "other");
    let told = explain().await;
    assert!(told.contains("read       a  (differs now)\n"), "{told}");
    assert!(told.contains("arguments  [\"read a\",\"exists b\"]\n"), "{told}");
    let forget = {
        let (data, dir) = (data.clone(), at.folder.path().to_owned());
        move || {
            let [data, dir] = [&data, &dir].map(|path| path.to_str().expect("UTF-8"));
            crate::cli::evalmesh(&["forget", "--path", "b", "--dir", dir, "--data", data])
        }
    };
    let told = tokio::task::spawn_blocking(forget).await.expect("it ends");
    assert_eq!(crate::cli::text(&told.stdout), "1 answer retracted\n", "{told:?}");
}

#[tokio::test]
async fn an_observation_that_failed_is_made_again() {
    let at = Fixture::new();
    let tool = at.tool.clone().observed();
    for runs in 1..=2 {
        assert!(call(&tool, &["read a"]).await.is_err());
        assert_eq!(at.runs.load(Ordering::SeqCst), runs);
    }
}

mod elsewhere {
    use evalmesh::tools::Tool;
    use evalmesh::{Call, Node, ToolError};

    pub(super) fn tool(node: &Node) -> Tool<(), u8, ToolError> {
        node.tool("same", 1, async |_: Call, (): ()| Ok(2)).pure()
    }
}

#[tokio::test]
async fn tools_of_one_name_in_different_code_share_nothing() {
    let node = Node::builder().start().expect("a node in memory");
    let here = node.tool("same", 1, async |_: Call, (): ()| Ok::<_, ToolError>(1)).pure();
    assert_eq!(here.call(&()).await.expect("an answer").value, 1);
    assert_eq!(elsewhere::tool(&node).call(&()).await.expect("an answer").value, 2);
}

#[tokio::test]
async fn processes_that_share_a_directory_share_a_node() {
    let folder = tempfile::tempdir().expect("a folder");
    let open = async || Node::open(folder.path()).await.expect("a node");
    let (owner, other) = (open().await, open().await);
    let runs = Arc::<AtomicU64>::default();
    let double = |host: &Host| {
        let runs = Arc::clone(&runs);
        let tool = host.tool("double", 1, move |_: Call, n: u64| {
            runs.fetch_add(1, Ordering::SeqCst);
            async move { Ok::<_, ToolError>(2 * n) }
        });
        tool.pure()
    };
    let (here, there) = (double(&owner), double(&other));
    let origin = async |tool: &Tool<u64, u64, ToolError>, n| {
        let called = tool.call(&n).await.expect("an answer");
        assert_eq!(called.value, 2 * n);
        called.origin
    };
    assert_eq!(origin(&here, 1).await, Origin::Computed);
    assert_eq!(origin(&there, 1).await, Origin::Ram);
    assert_eq!(origin(&there, 2).await, Origin::Computed, "its own function ran");
    assert_eq!(origin(&here, 2).await, Origin::Ram);
    assert!(there.forget(&2).await.expect("taken back"));
    assert_eq!(origin(&here, 2).await, Origin::Computed);
    drop(here);
    owner.close().await;
    // All of its callers notice it at the same moment, and one starts the next node.
    let calls = (10..40).map(|n| {
        let there = there.clone();
        async move { there.call(&n).await.expect("an answer").id }
    });
    let recorded = futures::future::join_all(calls).await;
    assert!(recorded.iter().all(Option::is_some), "{recorded:?}");
    assert_eq!(origin(&there, 1).await, Origin::Disk, "it has taken over");
    assert_eq!(runs.load(Ordering::SeqCst), 3 + 30);
    other.close().await;
}

/// Without tokio.
fn blocking<T>(future: impl Future<Output = T>) -> T {
    futures::executor::block_on(future)
}

#[tokio::test]
async fn who_waits_for_a_caller_that_gives_up_gets_an_answer() {
    let node = Node::builder().start().expect("a node in memory");
    let tool = node.tool("slow", 1, async |_: Call, (): ()| {
        tokio::time::sleep(Duration::from_secs(1)).await;
        Ok::<_, ToolError>(7)
    });
    let tool = tool.observed();
    let gone = tokio::time::timeout(Duration::from_millis(20), tool.call(&())).await;
    assert!(gone.is_err());
    assert_eq!(tool.call(&()).await.expect("an answer").value, 7);
}

#[tokio::test]
async fn a_tool_that_asks_itself_is_refused() {
    let node = Node::builder().start().expect("a node in memory");
    let itself = Arc::<std::sync::OnceLock<Tool<u64, u64, ToolError>>>::default();
    let known = Arc::clone(&itself);
    let tool = node.tool("itself", 1, move |call: Call, n: u64| {
        let itself = Arc::clone(&known);
        // Smaller numbers end, larger ones come back to themselves.
        let next = if n < 10 { n.saturating_sub(1) } else { 10 + (n + 1) % 3 };
        async move {
            match n {
                0 => Ok::<_, ToolError>(0),
                _ => Ok(call.ask(itself.wait(), &next).await?.value + 1),
            }
        }
    });
    let tool = itself.get_or_init(|| tool.pure());
    assert_eq!(tool.call(&9).await.expect("it ends").value, 9);
    let refused = tool.call(&11).await.expect_err("it would never end");
    assert!(refused.to_string().contains("in a circle"), "{refused}");
}

#[test]
fn blocking_tools_that_ask_each_other_need_no_free_threads() {
    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build();
    let node = Node::builder().start().expect("a node in memory");
    let folder = tempfile::tempdir().expect("a folder");
    fs::write(folder.path().join("a"), "text").expect("written");
    let itself = Arc::<std::sync::OnceLock<Tool<u64, u64, ToolError>>>::default();
    let known = Arc::clone(&itself);
    let tool = node.blocking_tool("deep", 1, move |call: &Call, n: u64| {
        std::thread::sleep(Duration::from_millis(5));
        match n % 100 {
            0 => Ok::<_, ToolError>(call.wait(call.read_to_string("a"))?.len() as u64),
            _ => Ok(call.wait(call.ask(known.wait(), &(n - 1)))?.value + 1),
        }
    });
    let tool = itself.get_or_init(|| tool.in_dir(folder.path()));
    runtime.expect("a runtime").block_on(async {
        let calls = (1..50).map(|n| async move { tool.call(&(n * 100 + 7)).await });
        for called in futures::future::join_all(calls).await {
            assert_eq!(called.expect("an answer").value, 11);
        }
        assert_eq!(tool.call(&107).await.expect("an answer").origin, Origin::Ram);
        fs::write(folder.path().join("a"), "a longer text").expect("written");
        assert_eq!(tool.call(&107).await.expect("an answer").value, 20);
    });
    let divides = node.blocking_tool("divides", 1, |_: &Call, n: u8| Ok::<_, ToolError>(10 / n));
    assert!(blocking(divides.call(&0)).expect_err("it panics").to_string().contains("panicked"));
}
