//! Edits the settings of Claude Code, and keeps their layout.
//!
//! JSON has no place for a mark. So the command of the `SessionStart` hook ends in a comment that
//! lists the rules that were added. An equal rule of the user's own stays.

use std::collections::BTreeMap;

use jsonc_parser::ParseOptions;
use jsonc_parser::cst::{CstArray, CstInputValue, CstNode, CstObject, CstRootNode};

use super::setup::{HOOK_TIMEOUT, MARK, Setup, quoted};
use crate::commands::agents::AGENT_VAR;

const SESSION_START: &str = "hooks.SessionStart";
const STOP: &str = "hooks.Stop";

/// The rule that was added to each list.
type Added = BTreeMap<String, String>;

pub(super) fn edit(old: &str, new: Option<&Setup>) -> Result<String, String> {
    if new.is_none() && !old.contains(MARK) {
        return Ok(old.to_owned());
    }
    let text = old.trim_start_matches('\u{feff}');
    let root = CstRootNode::parse(text, &options()).map_err(|error| error.to_string())?;
    let settings = root.object_value_or_create().ok_or("it is no JSON object")?;
    let emptied = remove(&settings);
    if let Some(setup) = new {
        add(&settings, setup)?;
    }
    for path in emptied {
        prune(&settings, &path);
    }
    let edited = root.to_string();
    let byte_order_mark = &old[..old.len() - text.len()];
    Ok(if is_blank(&edited) { String::new() } else { format!("{byte_order_mark}{edited}") })
}

/// Allows nothing beyond JSON but comments and trailing commas.
fn options() -> ParseOptions {
    ParseOptions {
        allow_loose_object_property_names: false,
        allow_missing_commas: false,
        allow_single_quoted_strings: false,
        ..ParseOptions::default()
    }
}

fn add(settings: &CstObject, setup: &Setup) -> Result<(), String> {
    let rules = [
        ("sandbox.filesystem.allowWrite", setup.grant.clone()),
        ("sandbox.filesystem.denyRead", setup.data.clone()),
        // Here an absolute path begins with two slashes.
        ("permissions.deny", format!("Read(/{}/**)", setup.data)),
    ];
    let mut added = Added::new();
    for (path, rule) in rules {
        let list = create_list(settings, path)?;
        if !list.elements().iter().any(|it| text_of(it).as_ref() == Some(&rule)) {
            list.append(rule.as_str().into());
            added.insert(path.to_owned(), rule);
        }
    }
    let script = quoted(&setup.script);
    let line = quoted(&format!("export {AGENT_VAR}=claude; [ ! -r {script} ] || . {script}"));
    let added = serde_json::json!(added);
    let command = format!(r#"printf '%s\n' {line} >> "$CLAUDE_ENV_FILE" || true {MARK} {added}"#);
    create_list(settings, SESSION_START)?.append(hook(&command));
    if setup.has_hook {
        create_list(settings, STOP)?.append(hook(&setup.hook("claude")));
    }
    Ok(())
}

fn hook(command: &str) -> CstInputValue {
    let timeout = u32::from(HOOK_TIMEOUT);
    jsonc_parser::json!({
        "hooks": [{ "type": "command", "command": command, "timeout": timeout }]
    })
}

/// Returns the paths of the lists from which something was taken.
fn remove(settings: &CstObject) -> Vec<String> {
    let mut changed = Vec::new();
    let mut added = Added::new();
    for event in [SESSION_START, STOP] {
        for group in elements(settings, event).iter().filter_map(CstNode::as_object) {
            for hook in elements(&group, "hooks") {
                let command = hook.as_object().and_then(|it| text_of(&it.get("command")?.value()?));
                let Some((_, rules)) = command.as_ref().and_then(|it| it.split_once(MARK)) else {
                    continue;
                };
                added.extend(serde_json::from_str::<Added>(rules).unwrap_or_default());
                hook.remove();
                changed.push(event.to_owned());
                if elements(&group, "hooks").is_empty() {
                    group.clone().remove();
                }
            }
        }
    }
    for (path, rule) in added {
        let mut all = elements(settings, &path).into_iter();
        if let Some(own) = all.rfind(|it| text_of(it).as_ref() == Some(&rule)) {
            own.remove();
            changed.push(path);
        }
    }
    changed
}

/// Removes what is empty along a path.
fn prune(object: &CstObject, path: &str) {
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    let Some(property) = object.get(name) else { return };
    if let Some(inner) = property.object_value() {
        prune(&inner, rest);
    }
    if property.value().is_some_and(|value| is_blank(&value.to_string())) {
        property.remove();
    }
}

fn is_blank(json: &str) -> bool {
    json.chars().all(|c| c.is_whitespace() || "{}[]".contains(c))
}

fn elements(object: &CstObject, path: &str) -> Vec<CstNode> {
    let found = match path.split_once('.') {
        Some((name, rest)) => object.object_value(name).map(|inner| elements(&inner, rest)),
        None => object.array_value(path).map(|list| list.elements()),
    };
    found.unwrap_or_default()
}

fn create_list(object: &CstObject, path: &str) -> Result<CstArray, String> {
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    let names = object.properties().into_iter().filter_map(|it| it.decoded_name());
    if names.filter(|it| it == name).count() > 1 {
        return Err(format!("it has `{name}` twice"));
    }
    if rest.is_empty() {
        return object.array_value_or_create(name).ok_or_else(|| format!("`{name}` is no list"));
    }
    let inner = object.object_value_or_create(name);
    create_list(&inner.ok_or_else(|| format!("`{name}` is no object"))?, rest)
}

fn text_of(node: &CstNode) -> Option<String> {
    node.as_string_lit()?.decoded_value().ok()
}
