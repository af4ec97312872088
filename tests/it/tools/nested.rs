//! A tool that is reached through `call.ask` behaves as when it is called directly.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use evalmesh::request::Accept;
use evalmesh::{Call, Host, Node, Origin, Policy, Sources, Tool, ToolError};
use futures::FutureExt;
use tokio::sync::Barrier;
use tokio::task::JoinSet;

pub(super) type Text = Tool<String, String, ToolError>;

/// As `total_lines` in the guide.
pub(super) fn outer(node: &Node, inner: Text) -> Text {
    let function = move |call: Call, text: String| {
        let inner = inner.clone();
        async move { Ok(call.ask(&inner, &text).await.map_err(|it| it.to_string())?.value) }
    };
    node.tool("outer", 1, function).key(&())
}

pub(super) fn model(node: &Node, version: u32, name: &'static str) -> Text {
    let function = move |_: Call, _: String| async move { Ok(format!("{name} {version}")) };
    node.tool("model", version, function).observed().identity("example.com/model").key(name)
}

pub(super) async fn value(tool: &Text) -> String {
    tool.call(&"file".to_owned()).await.expect("an answer").value
}

#[tokio::test]
async fn a_new_version_of_the_inner_tool_is_used() {
    let node = Node::builder().start().unwrap();
    value(&outer(&node, model(&node, 1, "small"))).await;
    assert_eq!(value(&outer(&node, model(&node, 2, "small"))).await, "small 2");
}

#[tokio::test]
async fn another_key_of_the_inner_tool_is_used() {
    let node = Node::builder().start().unwrap();
    value(&outer(&node, model(&node, 1, "small"))).await;
    assert_eq!(value(&outer(&node, model(&node, 1, "large"))).await, "large 1");
}

#[tokio::test]
async fn the_max_age_of_the_inner_tool_holds() {
    let (node, runs) = (Node::builder().start().unwrap(), Arc::new(AtomicU64::new(0)));
    let price =
        move |_: Call, _: String| std::future::ready(Ok(runs.fetch_add(1, SeqCst).to_string()));
    let price = node.tool("price", 1, price).observed().key(&()).max_age(Duration::from_mins(1));
    let quote = outer(&node, price);
    let first = value(&quote).await;
    node.advance_clock(Duration::from_hours(24));
    assert_ne!(value(&quote).await, first);
}

pub(super) async fn origin(tool: &Text) -> Origin {
    tool.call(&"file".to_owned()).await.expect("an answer").origin
}

/// An observed tool that returns how often it has run.
fn counter(node: &Node) -> Text {
    let runs = AtomicU64::new(1);
    let count = move |_: Call, _| std::future::ready(Ok(runs.fetch_add(1, SeqCst).to_string()));
    node.tool("counter", 1, count).observed().key(&())
}

pub(super) fn named(node: &Node, name: &str, inner: Text) -> Text {
    let function = move |call: Call, text: String| {
        let inner = inner.clone();
        async move { Ok(call.ask(&inner, &text).await?.value) }
    };
    node.tool(name, 1, function).identity(name).key(&())
}

fn reader(node: &Node) -> Text {
    node.tool("read", 1, async |call: Call, file: String| Ok(call.read_to_string(file).await?))
}

#[tokio::test]
async fn an_unchanged_inner_tool_is_a_hit_and_a_change_two_levels_down_is_not() {
    let node = Node::builder().start().unwrap();
    let top = |version| outer(&node, named(&node, "middle", model(&node, version, "small")));
    assert_eq!(origin(&top(1)).await, Origin::Computed);
    assert_ne!(origin(&top(1)).await, Origin::Computed);
    assert_eq!(value(&top(2)).await, "small 2");
    assert_ne!(origin(&top(1)).await, Origin::Computed, "undoing the change leads back");
}

#[tokio::test]
async fn copies_that_captured_different_tools_of_one_name_keep_their_own_answers() {
    let node = Node::builder().start().unwrap();
    let [small, large] = ["small", "large"].map(|name| outer(&node, model(&node, 1, name)));
    assert_eq!([value(&small).await, value(&large).await], ["small 1", "large 1"]);
    for tool in [&small, &large] {
        assert_ne!(origin(tool).await, Origin::Computed);
    }
    assert_eq!([value(&small).await, value(&large).await], ["small 1", "large 1"]);
}

#[tokio::test]
async fn a_tool_that_defines_its_inner_tool_runs_each_time_but_can_be_replayed() {
    let node = Node::builder().start().unwrap();
    let version = Arc::new(AtomicU64::new(1));
    let (own, current) = (node.clone(), Arc::clone(&version));
    let defines = move |call: Call, text: String| {
        let inner = model(&own, current.load(SeqCst).try_into().unwrap(), "small");
        async move { Ok(call.ask(&inner, &text).await?.value) }
    };
    let top = named(&node, "top", node.tool("defines", 1, defines).key(&()));
    assert_eq!(value(&top).await, "small 1");
    version.store(2, SeqCst);
    assert_eq!(value(&top).await, "small 2");
    assert_eq!(top.lookup(&"file".to_owned()).await.unwrap().value, "small 2");
}

#[tokio::test]
async fn a_sample_that_the_outer_tool_takes_follows_the_tool_that_it_is_of() {
    let node = Node::builder().start().unwrap();
    let sampler = |inner: Text| {
        let function = move |call: Call, text: String| {
            let second = inner.sample(1);
            async move { Ok(call.ask(&second, &text).await?.value) }
        };
        node.tool("sampler", 1, function).key(&())
    };
    value(&sampler(model(&node, 1, "small"))).await;
    assert_ne!(origin(&sampler(model(&node, 1, "small"))).await, Origin::Computed);
    assert_eq!(value(&sampler(model(&node, 2, "small"))).await, "small 2");
}

#[tokio::test]
async fn outer_tools_that_a_session_builds_around_samples_keep_them_apart() {
    let node = Node::builder().start().unwrap();
    let (own, inner) = (node.clone(), counter(&node));
    let session = move |_: Call, number: u32| {
        let top = outer(&own, inner.sample(number));
        async move { Ok::<_, ToolError>(value(&top).await) }
    };
    let session = node.tool("session", 1, session).volatile().key(&());
    for number in [1, 2] {
        assert_eq!(session.call(&number).await.unwrap().value, number.to_string());
    }
}

#[tokio::test]
async fn the_inner_tool_keeps_its_directory_also_in_a_copy() {
    let node = Node::builder().start().unwrap();
    let [one, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    for top in [&one, &copy] {
        std::fs::create_dir(top.path().join("sub")).unwrap();
        std::fs::write(top.path().join("file"), "top").unwrap();
        std::fs::write(top.path().join("sub/file"), "sub").unwrap();
    }
    let both = |top: &std::path::Path| {
        let read = reader(&node).in_dir(top.join("sub"));
        outer(&node, read).in_dir(top)
    };
    assert_eq!(value(&both(one.path())).await, "sub");
    assert_ne!(origin(&both(copy.path())).await, Origin::Computed);
    std::fs::write(copy.path().join("sub/file"), "edited").unwrap();
    assert_eq!(value(&both(copy.path())).await, "edited");
    let without = outer(&node, reader(&node)).in_dir(copy.path());
    assert_eq!(value(&without).await, "top");
}

#[tokio::test]
async fn the_policy_and_the_trust_of_the_inner_tool_hold() {
    let node = Node::builder().start().unwrap();
    assert_eq!(value(&outer(&node, counter(&node))).await, "1");
    let disabled = counter(&node).with(Policy::Disabled);
    let top = outer(&node, disabled);
    assert_eq!([value(&top).await, value(&top).await], ["1", "2"]);
    drop(top);
    let trusting = counter(&node).accept(Accept::Only([].into()));
    let top = outer(&node, trusting);
    assert_eq!(origin(&top).await, Origin::Computed);
    assert_ne!(origin(&top).await, Origin::Computed);
}

#[tokio::test]
async fn a_replaced_inner_answer_runs_the_outer_tools_once_and_ends_notes() {
    let node = Node::builder().start().unwrap();
    let inner = counter(&node);
    let top = outer(&node, named(&node, "middle", inner.clone()));
    let id = top.call(&"file".to_owned()).await.unwrap().id.unwrap();
    let notes = node.notes("about");
    notes.record("top", "a note", Sources::none().answer(id)).await.unwrap();
    assert!(notes.lookup("top").await.is_ok());
    inner.refresh(&"file".to_owned()).await.unwrap();
    assert!(notes.lookup("top").await.is_err());
    assert_eq!(value(&top).await, "2");
    assert_ne!(origin(&top).await, Origin::Computed);
}

#[tokio::test]
async fn a_dropped_call_is_not_cached() {
    let (node, top) = (Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
    let never = node.tool("never", 1, |_: Call, (): ()| std::future::pending::<Result<(), ()>>());
    let gives_up = move |call: Call, file: String| {
        let never = never.clone();
        async move {
            call.exists(&file).await?;
            Ok(format!("{:?}", call.ask(&never, &()).now_or_never().is_some()))
        }
    };
    let gives_up: Text = node.tool("gives up", 1, gives_up).key(&()).in_dir(top.path());
    assert_eq!(gives_up.call(&"file".to_owned()).await.unwrap().id, None);
}

type Number = Tool<u64, u64, ToolError>;

/// A tool that is the sum of its own results for the arguments that `next` gives.
fn recursive(node: &Node, next: fn(u64) -> Vec<u64>) -> Number {
    let itself = Arc::<OnceLock<Number>>::default();
    let inner = Arc::clone(&itself);
    let sum = move |call: Call, number: u64| {
        let inner = inner.get().cloned().expect("it is defined");
        async move {
            let mut sum = u64::from(number == 1);
            for next in next(number) {
                sum += call.ask(&inner, &next).await?.value;
            }
            Ok(sum)
        }
    };
    itself.get_or_init(|| node.tool("sum", 1, sum).pure().key(&())).clone()
}

#[tokio::test]
async fn recursion_goes_deep_and_circles_are_errors() {
    let node = || Node::builder().start().unwrap();
    let fib = recursive(&node(), |n| if n < 2 { vec![] } else { vec![n - 1, n - 2] });
    assert_eq!(fib.call(&60).await.unwrap().value, 1_548_008_755_920);
    assert_ne!(fib.call(&60).await.unwrap().origin, Origin::Computed);
    for next in [|n| vec![(n + 1) % 3], |n| vec![n + 1]] as [fn(u64) -> Vec<u64>; 2] {
        let error = recursive(&node(), next).call(&0).await.unwrap_err();
        assert!(error.to_string().contains("1000"), "{error}");
    }
}

#[tokio::test]
async fn a_recursive_tool_may_define_itself() {
    fn fib(node: &Node) -> Number {
        let own = node.clone();
        let function = move |call: Call, n: u64| {
            let fib = fib(&own);
            async move {
                if n < 2 {
                    return Ok(n);
                }
                Ok(call.ask(&fib, &(n - 1)).await?.value + call.ask(&fib, &(n - 2)).await?.value)
            }
            .boxed()
        };
        node.tool("fib", 1, function).pure().key(&())
    }
    let node = Node::builder().start().unwrap();
    assert_eq!(fib(&node).call(&60).await.unwrap().value, 1_548_008_755_920);
}

#[tokio::test]
async fn handles_can_be_printed_and_text_is_an_error() {
    let node = Node::builder().start().unwrap();
    let host = evalmesh::Host::from(node.clone());
    assert_eq!(host.id().await, Ok(node.id()));
    let refuses: Text = host.tool("refuses", 3, async |call: Call, _| Err(format!("{call:?}"))?);
    let error = refuses.call(&String::new()).await.unwrap_err().to_string();
    assert!(error.starts_with("Call {"), "{error}");
    assert!(format!("{host:?} {refuses:?}").contains(r#"Tool { name: "refuses", version: 3"#));
    assert_eq!(ToolError::from("no").0, "no");
}

#[tokio::test]
async fn samples_that_other_tasks_take_are_followed() {
    let node = Node::builder().start().unwrap();
    let best_of = |inner: Text| -> Text {
        let function = move |call: Call, text: String| {
            let mut tasks = JoinSet::new();
            for number in [1, 2] {
                let (call, inner, text) = (call.clone(), inner.clone(), text.clone());
                tasks.spawn(async move { call.ask(&inner.sample(number), &text).await });
            }
            tasks.join_all().map(|all| Ok(all.into_iter().map(|it| it.unwrap().value).collect()))
        };
        node.tool("best", 1, function).key(&())
    };
    assert_eq!(value(&best_of(model(&node, 1, "a"))).await, "a 1a 1");
    assert_ne!(origin(&best_of(model(&node, 1, "a"))).await, Origin::Computed);
    assert_eq!(value(&best_of(model(&node, 2, "a"))).await, "a 2a 2");
}

#[tokio::test]
async fn two_callers_that_enter_a_circle_on_a_tape_get_errors() {
    let (node, top) = (Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
    let (itself, both) = (Arc::new(OnceLock::<Number>::new()), Arc::new(Barrier::new(2)));
    let (captured, runs) = (Arc::clone(&itself), AtomicU64::new(0));
    let function = move |call: Call, number: u64| {
        let (itself, both) = (Arc::clone(&captured), Arc::clone(&both));
        let is_entering = runs.fetch_add(1, SeqCst) < 2;
        async move {
            if is_entering {
                both.wait().await;
            }
            let other = call.ask(itself.get().unwrap(), &(1 - number)).await;
            Ok(other.map_err(|it| it.to_string())?.value)
        }
    };
    let tool = node.tool("circle", 1, function).pure().key(&()).tape(top.path().join("tape"));
    itself.set(tool.clone()).unwrap();
    let (one, other) = tokio::join!(tool.call(&0), tool.call(&1));
    assert!(one.unwrap_err().to_string().contains("circle"));
    assert!(other.unwrap_err().to_string().contains("circle"));
}

#[tokio::test]
async fn equal_arguments_in_another_directory_are_no_circle() {
    for has_tape in [false, true] {
        let (node, top) = (Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
        let below = top.path().join("below");
        std::fs::create_dir(&below).unwrap();
        std::fs::write(top.path().join("file"), "top ").unwrap();
        let itself = Arc::new(OnceLock::<Text>::new());
        let captured = (Arc::clone(&itself), below.clone());
        let function = move |call: Call, file: String| {
            let (itself, below) = captured.clone();
            async move {
                let mut text = call.read_to_string(&file).await?;
                if call.exists("below").await? {
                    let more = call.ask(&itself.get().unwrap().in_dir(below), &file).await;
                    text += &more.map_err(|it| it.to_string())?.value;
                }
                Ok(text)
            }
        };
        let host = Host::from(node);
        let host = if has_tape { host.tape(top.path().join("tape")) } else { host };
        let walk = host.tool("walk", 1, function).key(&()).in_dir(top.path());
        itself.set(walk.clone()).unwrap();
        for text in ["old", "newer"] {
            std::fs::write(below.join("file"), text).unwrap();
            assert_eq!(value(&walk).await, format!("top {text}"));
        }
    }
}

#[tokio::test]
async fn outer_tools_that_other_tasks_build_around_samples_keep_them_apart() {
    let node = Node::builder().start().unwrap();
    let captured = (node.clone(), counter(&node));
    let session = node.tool("session", 1, move |_: Call, number: u32| {
        let (node, sample) = (captured.0.clone(), captured.1.sample(number));
        let mut tasks = JoinSet::new();
        tasks.spawn(async move { value(&outer(&node, sample)).await });
        tasks.join_all().map(|values| Ok::<_, ToolError>(values.concat()))
    });
    let session = session.volatile().key(&());
    for number in 1..=3 {
        assert_eq!(session.call(&number).await.unwrap().value, number.to_string());
    }
}

#[tokio::test]
async fn an_outer_tool_whose_inputs_change_with_each_inner_answer_stays_cached() {
    let node = Node::builder().start().unwrap();
    let inner = counter(&node);
    let captured = inner.clone();
    let function = move |call: Call, text: String| {
        let inner = captured.clone();
        async move {
            let file = call.ask(&inner, &text).await.map_err(|it| it.to_string())?.value;
            Ok(call.exists(file).await?.to_string())
        }
    };
    let outer: Text = node.tool("opens", 1, function).key(&());
    for round in 0..40 {
        inner.refresh(&"file".to_owned()).await.unwrap();
        value(&outer).await;
        assert_ne!(origin(&outer).await, Origin::Computed, "round {round}");
    }
}

#[tokio::test]
async fn an_effectful_tool_may_bind_a_variable_anew() {
    let node = Node::builder().start().unwrap();
    let variable = Arc::new(std::sync::Mutex::new(model(&node, 1, "small")));
    let read = Arc::clone(&variable);
    let asks = node.tool("asks", 1, move |call: Call, text: String| {
        let inner = read.lock().unwrap().clone();
        async move { Ok(call.ask(&inner, &text).await?.value) }
    });
    let asks: Text = asks.key(&());
    value(&asks).await;
    node.advance_clock(Duration::from_hours(24));
    let session = node.tool("session", 1, move |call: Call, text: String| {
        let (mut inner, asks) = (variable.lock().unwrap(), asks.clone());
        *inner = inner.max_age(Duration::from_mins(1));
        async move { Ok(format!("{:?}", call.ask(&asks, &text).await?.origin)) }
    });
    assert_eq!(value(&session.key(&()).effectful()).await, "Computed");
}

#[tokio::test]
async fn recording_anew_does_not_cache_a_call_that_always_runs() {
    let host = Node::builder().start().unwrap().with(Policy::WriteOnly);
    let inner = host.tool("inner", 1, async |_: Call, (): ()| Ok::<_, ToolError>(())).observed();
    let asks = host.tool("asks", 1, move |call: Call, always_runs: bool| {
        let inner = inner.clone();
        async move {
            let inner = if always_runs { inner.with(Policy::WriteOnly) } else { inner };
            call.ask(&inner, &()).await.map(drop).map_err(ToolError::from)
        }
    });
    let asks = asks.key(&());
    assert!(asks.call(&false).await.unwrap().id.is_some());
    assert_eq!(asks.call(&true).await.unwrap().id, None);
}

#[tokio::test]
async fn an_inner_answer_of_another_type_is_not_cached_as_a_failure() {
    let node = Node::builder().start().unwrap();
    let number = node.tool("model", 1, async |_: Call, _: String| Ok::<_, ToolError>(12));
    let number = number.observed().identity("example.com/model").key("small");
    number.call(&"file".to_owned()).await.unwrap();
    let asks = outer(&node, model(&node, 1, "small"));
    let failure = asks.call(&"file".to_owned()).await.unwrap_err();
    assert!(failure.to_string().contains("another type"), "{failure}");
    let miss = asks.lookup(&"file".to_owned()).await.unwrap_err();
    assert!(matches!(miss, evalmesh::ToolFailure::Missing(_)), "{miss}");
}

#[tokio::test]
async fn two_handles_of_one_directory_know_each_others_tools() {
    let directory = tempfile::tempdir().unwrap();
    let open = async || Node::open(directory.path()).await.unwrap();
    let (one, other) = (open().await, open().await);
    let inner = one.tool("inner", 1, async |_: Call, (): ()| Ok::<_, ToolError>(1)).pure();
    let asks = other.tool("outer", 1, move |call: Call, (): ()| {
        let inner = inner.clone();
        async move { Ok::<_, ToolError>(call.ask(&inner, &()).await?.value) }
    });
    let asks = asks.key(&());
    asks.call(&()).await.unwrap();
    assert_ne!(asks.call(&()).await.unwrap().origin, Origin::Computed);
}

#[tokio::test]
async fn a_call_that_is_dropped_before_its_first_poll_counts() {
    let node = Node::builder().start().unwrap();
    let inner = node.tool("inner", 1, async |_: Call, (): ()| Ok::<_, ToolError>(())).pure();
    let outer = node.tool("outer", 1, move |call: Call, reads: bool| {
        if reads {
            drop(call.read("file"));
        } else {
            drop(call.ask(&inner, &()));
        }
        async { Ok::<_, ToolError>("timed out".to_owned()) }
    });
    let outer = outer.observed().key(&());
    for reads in [false, true] {
        assert_eq!(outer.call(&reads).await.unwrap().id, None);
    }
}

#[tokio::test]
async fn a_tool_around_a_derived_one_does_not_get_the_answer_of_the_original() {
    type Probe = Tool<(), bool, ToolError>;
    fn around(node: &Node, inner: Probe) -> Probe {
        let ask = move |call: Call, (): ()| {
            let inner = inner.clone();
            async move { Ok(call.ask(&inner, &()).await?.value) }
        };
        node.tool("around", 1, ask).key(&())
    }
    let node = Node::builder().start().unwrap();
    let probe = node.tool("probe", 1, async |call: Call, (): ()| Ok(call.exists("lib.rs").await?));
    assert!(!around(&node, probe.clone()).call(&()).await.unwrap().value);
    let own = node.clone();
    let run: Probe = node.tool("run", 1, move |call: Call, (): ()| {
        let (node, probe) = (own.clone(), probe.clone());
        async move {
            let derived = probe.in_dir("src");
            let outer = std::thread::spawn(move || around(&node, derived)).join().unwrap();
            Ok(call.ask(&outer, &()).await?.value)
        }
    });
    assert!(run.key(&()).call(&()).await.unwrap().value);
}

#[tokio::test]
async fn an_outer_answer_is_shared_no_more_widely_than_the_inner_one() {
    type Number = Tool<(), u32, ToolError>;
    let node = Node::builder().start().unwrap();
    let around = |name, inner: Number, added: u32| -> Number {
        let ask = move |call: Call, (): ()| {
            let inner = inner.clone();
            async move { Ok(call.ask(&inner, &()).await?.value + added) }
        };
        node.tool(name, 1, ask).observed().key(&())
    };
    for number in [1, 2] {
        let checkout = tempfile::tempdir().unwrap();
        let dir = |name| checkout.path().join(name);
        let leaf = node.tool("leaf", 1, async |_: Call, (): ()| Ok(0)).pure().in_dir(dir("data"));
        let middle = around("middle", leaf, number).in_dir(dir("app"));
        let top = around("top", middle.clone(), 0).in_dir(checkout.path());
        assert_eq!(top.call(&()).await.unwrap().value, middle.call(&()).await.unwrap().value);
    }
}
