//! The JSON API, spoken over plain sockets. `tests/clients/run.sh` tests it through the clients.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

use evalmesh::{Call, Node, Origin, ToolError};
use serde_json::{Value, json};

use crate::cli::{guest, wait_for};
use crate::everyday::Home;

#[derive(Clone, PartialEq, Debug)]
struct Door {
    address: String,
    token: String,
}

/// A response whose head has been read.
struct Response {
    status: u16,
    body: BufReader<TcpStream>,
}

impl Door {
    fn of(home: &Home) -> Self {
        let (out, err, _) = home.ran(&["api", "--format", "json"]);
        let printed: Value = serde_json::from_str(&out).expect(&err);
        let text = |name: &str| printed[name].as_str().expect("a text").to_owned();
        Self { address: text("url").replace("http://", ""), token: text("token") }
    }

    /// HTTP/1.0 has no chunks.
    fn send(&self, method: &str, path: &str, body: &str) -> Response {
        let mut stream = TcpStream::connect(&self.address).expect("it listens");
        let (token, len) = (&self.token, body.len());
        let head = format!("Authorization: Bearer {token}\r\nContent-Length: {len}");
        write!(stream, "{method} {path} HTTP/1.0\r\n{head}\r\n\r\n{body}").expect("sent");
        let mut body = BufReader::new(stream);
        let lines = body.by_ref().lines().map_while(Result::ok);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        Response { status: head[0][9..12].parse().expect("a status"), body }
    }

    fn post(&self, path: &str, body: &Value) -> Response {
        self.send("POST", &format!("/v1/{path}"), &body.to_string())
    }

    /// Makes a call that misses. Returns its response and the path of its claim.
    fn claim(&self, call: &Value) -> (Response, String) {
        let mut response = self.post("calls", call);
        let claim =
            format!("claims/{}", response.expect("claim")["claim"].as_str().expect("an id"));
        (response, claim)
    }

    fn commit(&self, (mut response, claim): (Response, String), value: &Value) -> Value {
        assert_eq!(self.post(&format!("{claim}/commit"), &json!({ "value": value })).status, 204);
        response.expect("end")
    }
}

impl Response {
    fn event(&mut self) -> String {
        let lines = self.body.by_ref().lines().map_while(Result::ok);
        lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n")
    }

    #[track_caller]
    fn expect(&mut self, name: &str) -> Value {
        let event = self.event();
        let data = event.strip_prefix(&format!("event: {name}\ndata: ")).expect(&event);
        serde_json::from_str(data).expect("JSON")
    }

    fn json(self) -> Value {
        serde_json::from_reader(self.body).expect("JSON")
    }
}

fn call(home: &Home, name: &str, more: Value) -> Value {
    let mut call = json!({
        "name": name, "identity": "test", "class": "observed", "dir": home.folder.path(""),
    });
    let Value::Object(more) = more else { panic!("no object") };
    call.as_object_mut().expect("an object").extend(more);
    call
}

#[test]
fn an_answer_depends_on_the_files_and_variables_of_the_client() {
    let home = Home::new();
    let (door, file) = (Door::of(&home), home.folder.path("a.txt"));
    fs::write(&file, "one").expect("written");
    let with = |value: &str| call(&home, "t", json!({ "env": { "MODE": value } }));
    let claim = door.claim(&call(&home, "t", json!({})));
    let read = |body| door.post(&format!("{}/read", claim.1), &body).json();
    assert_eq!(read(json!({"kind": "file", "path": "a.txt"}))["value"], json!({"$bytes": "b25l"}));
    assert_eq!(read(json!({"kind": "file", "path": "none"}))["failure"]["errno"], 2);
    assert!(read(json!({"kind": "file", "path": "../x"}))["failure"]["errno"].is_null());
    read(json!({"kind": "env", "name": "MODE", "value": "fast"}));
    assert_eq!(door.commit(claim, &json!(1))["origin"], "computed");

    let needed = door.post("calls", &call(&home, "t", json!({}))).expect("env");
    assert_eq!(needed["names"], json!(["MODE"]));
    assert_eq!(door.post("calls", &with("fast")).expect("end")["value"], 1);
    door.claim(&with("slow"));
    fs::write(&file, "two").expect("written");
    door.claim(&with("fast"));
    fs::write(&file, "one").expect("written");
    assert_eq!(door.post("forget", &with("fast")).json()["forgotten"], true);
    door.claim(&with("fast"));
}

#[test]
fn results_come_back_exactly_and_the_order_of_arguments_does_not_count() {
    let home = Home::new();
    let door = Door::of(&home);
    let values = [
        r#"{"b":1.0,"a":[-1,null,{"$map":[["$ref","x"]]}]}"#,
        r#"{"b":{"$bytes":"AAE="},"a":{"$map":[[2,{"$float":"-inf"}],[1,0]]}}"#,
        r#"{"$int":"-9007199254740993"}"#,
    ];
    for tape in [Value::Null, home.folder.path("tape.jsonl").into()] {
        for value in values {
            let with = |set| call(&home, value, json!({"tape": tape, "arguments": {"$set": set}}));
            let (mut response, claim) = door.claim(&with([1, 2]));
            door.send("POST", &format!("/v1/{claim}/commit"), &format!(r#"{{"value":{value}}}"#));
            for event in [response.event(), door.post("calls", &with([2, 1])).event()] {
                assert!(event.contains(&format!(r#""value":{value},"#)), "{event}");
            }
        }
    }
}

#[test]
fn a_caller_watches_another_and_takes_over_when_that_one_leaves() {
    let home = Home::new();
    let (door, asked) = (Door::of(&home), call(&home, "t", json!({ "stream": true })));
    let (first, claim) = door.claim(&asked);
    door.post(&format!("{claim}/items"), &json!({ "items": ["a"] }));
    let mut second = door.post("calls", &asked);
    assert_eq!(second.expect("item"), "a");
    drop(first);
    second.expect("restart");
    let taken = format!("claims/{}", second.expect("claim")["claim"].as_str().expect("an id"));
    assert_eq!(door.post(&format!("{claim}/commit"), &json!({ "value": 0 })).status, 404);
    door.post(&format!("{taken}/items"), &json!({ "items": ["b"] }));
    door.commit((second, taken), &json!(1));
    let mut hit = door.post("calls", &asked);
    assert_eq!((hit.expect("item"), hit.expect("end")["value"].clone()), (json!("b"), json!(1)));
}

#[test]
fn a_tool_depends_on_those_it_calls_and_is_not_cached_after_one_that_failed() {
    let home = Home::new();
    let variant = json!({ "name": "inner", "identity": "test", "class": "observed" }).to_string();
    let tools = format!("[{variant}]");
    let outer = call(&home, "outer", json!({ "env": { "=tool inner": tools } }));
    let (door, env) = (Door::of(&home), json!({ "=tool inner": tools, "=variant": variant }));
    let inner = |(_, claim): &(Response, String)| {
        call(&home, "inner", json!({ "parent": claim.replace("claims/", ""), "env": env }))
    };
    let claim = door.claim(&outer);
    drop(door.claim(&inner(&claim)));
    assert!(door.commit(claim, &json!("fallback"))["id"].is_null());

    let claim = door.claim(&outer);
    door.commit(door.claim(&inner(&claim)), &json!(1));
    door.commit(claim, &json!(2));
    assert_eq!(door.post("calls", &outer).expect("end")["value"], 2);
    door.post("forget", &call(&home, "inner", json!({})));
    door.claim(&outer);
}

#[test]
fn a_node_inside_a_rust_program_serves_the_api_and_shares_its_answers() {
    let (home, runtime) = (Home::new(), tokio::runtime::Runtime::new().expect("a runtime"));
    let node = runtime.block_on(Node::open(home.folder.path("data"))).expect("it opens");
    let add = node.tool("add", 0, async |_: Call, (a, b): (u8, u8)| Ok::<_, ToolError>(a + b));
    let add = add.observed().identity("test").key("k");
    let asked = |pair| call(&home, "add", json!({ "keys": ["k"], "arguments": pair }));
    let door = Door::of(&home);
    runtime.block_on(add.call(&(1, 2))).expect("it adds");
    assert_eq!(door.post("calls", &asked([1, 2])).expect("end")["value"], 3);
    door.commit(door.claim(&asked([2, 2])), &json!(5));
    let hit = runtime.block_on(add.call(&(2, 2))).expect("a hit");
    assert!(hit.value == 5 && hit.origin != Origin::Computed);
    runtime.block_on(node.close());
    wait_for("the door to close", || TcpStream::connect(&door.address).is_err());
}

#[test]
fn programs_run_one_by_one_and_over_inputs() {
    let home = Home::new();
    let (door, module) = (Door::of(&home), guest("rot13"));
    let module = fs::canonicalize(module).expect("it exists");
    let mut one = door.post("programs", &json!({ "module": module, "stdin": "uv" }));
    assert_eq!(one.expect("chunk")["data"], json!({ "$bytes": "aGk=" }));
    assert_eq!(one.expect("end")["status"], 0);
    let inputs = json!([{ "stdin": "n" }, { "stdin": "uv" }]);
    let mut all = door.post("map", &json!({ "module": module, "inputs": inputs }));
    assert_eq!(all.expect("result")["stdout"], json!({ "$bytes": "YQ==" }));
    assert_ne!(all.expect("result")["origin"], "computed");
    all.expect("end");
    door.post("programs", &json!({ "module": "/bin/sh" })).expect("error");
}

#[test]
fn a_token_opens_only_its_own_door() {
    let home = Home::new();
    let door = Door::of(&home);
    let (printed, ..) = home.ran(&["cache"]);
    let words: Vec<_> = printed.split_whitespace().collect();
    let cache = Door { address: words[1].replace("http://", ""), token: words[3].to_owned() };
    let status = |at: &Door, with: &Door, path| {
        Door { token: with.token.clone(), ..at.clone() }.send("GET", path, "").status
    };
    assert_eq!((status(&door, &door, "/v1/status"), status(&cache, &cache, "/status")), (200, 200));
    assert_eq!((status(&door, &cache, "/v1/status"), status(&cache, &door, "/status")), (401, 401));

    home.ran(&["stop"]);
    assert_eq!(Door::of(&home), door, "the address lasts");
    home.ran(&["stop"]);
    let _stranger = TcpListener::bind(&door.address).expect("the port is free");
    assert_ne!(Door::of(&home).address, door.address);
    home.ran(&["api", "--off"]);
    assert_eq!(status(&Door::of(&home), &door, "/v1/status"), 401);
}

#[test]
fn bad_requests_are_named() {
    let home = Home::new();
    let door = Door::of(&home);
    fs::write(home.folder.path("tape"), "<<<<<<< HEAD\n").expect("written");
    for (more, status, message) in [
        (json!({ "policy": "never" }), 400, "`never` is not a policy"),
        (json!({ "clas": "pure" }), 400, "unknown field `clas`"),
        (json!({ "dir": "." }), 400, "absolute"),
        (json!({ "max_age": -1 }), 400, "negative"),
        (json!({ "arguments": { "$bytes": "?" } }), 400, "base64"),
        (json!({ "parent": "gone" }), 404, "the claim has ended"),
        (json!({ "tape": home.folder.path("tape") }), 422, "merge conflict in line 1"),
    ] {
        let response = door.post("calls", &call(&home, "t", more));
        assert_eq!(response.status, status, "{message}");
        assert!(response.json()["error"]["message"].to_string().contains(message), "{message}");
    }
    assert_eq!(door.send("POST", "/v1/calls", "{").status, 400);
    assert_eq!(door.send("POST", "/v1/calls", &" ".repeat(101 << 20)).status, 413);
    let replay = call(&home, "t", json!({ "policy": "replay" }));
    assert_eq!(door.post("calls", &replay).expect("error")["kind"], "missing");

    let described = door.send("GET", "/v1/openapi.json", "").json();
    for (path, methods) in described["paths"].as_object().expect("paths") {
        let method = if methods["post"].is_null() { "GET" } else { "POST" };
        let response = door.send(method, path, "").json();
        assert!(!response["error"]["message"].to_string().contains("there is no"), "{path}");
    }
}
