use super::setup::Setup;
use super::{Check, Path, claude, codex};

type Edit = fn(&str, Option<&Setup>) -> Result<String, String>;

const CODEX: Edit = |old, new| codex::edit(old, new, "", Path::new("/"));

fn setup() -> Setup {
    let grant = Path::new("/it's/data-agents/cache/app");
    Setup::new(Path::new("/it's/data"), grant, true).unwrap()
}

/// Returns the text with the set-up.
fn assert_round_trip(edit: Edit, old: &str) -> String {
    let new = edit(old, Some(&setup())).unwrap();
    assert_eq!(edit(&new, Some(&setup())).unwrap(), new);
    assert_eq!(edit(&new, None).unwrap(), old);
    new
}

#[test]
fn the_settings_of_claude_code_come_back_as_they_were() {
    for old in [
        "",
        "{\n\t\"model\": \"m\" // mine\n}\n",
        "\u{feff}{\r\n  \"sandbox\": {\r\n    \"enabled\": false\r\n  }\r\n}",
        "{\n  \"permissions\": {\n    \"deny\": [\"Read(//it's/data/**)\"]\n  }\n}\n",
        "{\n  \"hooks\": {\n    \"Stop\": [\n      { \"hooks\": [] }\n    ]\n  }\n}\n",
    ] {
        let new = assert_round_trip(claude::edit, old);
        assert!(new.contains(r#""allowWrite": ["/it's/data-agents/cache/app"]"#), "{new}");
    }
}

#[test]
fn the_settings_of_codex_come_back_as_they_were() {
    for old in [
        "",
        "# only a comment\n",
        "model = \"m\" # mine\r\n",
        "[sandbox_workspace_write]\nwritable_roots = [ # mine\n  \"/a\", # why\n]\n",
        "[sandbox_workspace_write]\nwritable_roots = []\n",
        "shell_environment_policy.set.A = \"a\"\n",
        "shell_environment_policy = { inherit = \"core\" }\nhooks = { Start = [] }\n",
        "[[hooks.Stop]]\n[[hooks.Stop.hooks]]\ncommand = \"mine\"\n",
    ] {
        let new: toml::Table = assert_round_trip(CODEX, old).parse().unwrap();
        let roots = &new["sandbox_workspace_write"]["writable_roots"];
        assert_eq!(roots[0].as_str(), Some(&*setup().grant));
        assert_eq!(new["shell_environment_policy"]["set"]["BASH_ENV"], setup().script.into());
    }
}

#[test]
fn a_project_keeps_the_roots_that_the_user_has_granted() {
    const USER: &str = "sandbox_workspace_write.writable_roots = ['/mine']";
    let new = assert_round_trip(|old, new| codex::edit(old, new, USER, Path::new("/")), "");
    let extended = new.replace("\n]", "\n'/later',\n]");
    let new = codex::edit(&extended, Some(&setup()), USER, Path::new("/")).unwrap();
    let roots = &new.parse::<toml::Table>().unwrap()["sandbox_workspace_write"]["writable_roots"];
    assert_eq!(*roots, vec![&*setup().grant, "/mine", "/later"].into());
}

#[test]
fn settings_of_another_shape_are_refused() {
    for old in ["[]", "{", r#"{"hooks": []}"#, r#"{"hooks": {}, "hooks": {}}"#] {
        assert!(claude::edit(old, Some(&setup())).is_err(), "{old}");
    }
    for old in ["a", "hooks = 1", "shell_environment_policy.set.BASH_ENV = '/mine'"] {
        assert!(CODEX(old, Some(&setup())).is_err(), "{old}");
    }
}

#[test]
fn a_required_check_is_one_command() {
    assert_eq!(Check::parse("evalmesh run pytest -k 'a|b'").unwrap().0, ["pytest", "-k", "a|b"]);
    for line in ["", "a 'b", "A=1 make", "make && make test", "make; a", "make 2>&1", "a *.py"] {
        assert!(Check::parse(line).is_err(), "{line}");
    }
}

#[test]
fn the_hooks_of_codex_keep_their_positions() {
    let text = CODEX("", Some(&setup())).unwrap() + "[[hooks.Stop]]\nmatcher = 'mine'\n";
    assert_eq!(CODEX(&text, Some(&setup())).unwrap(), text);
    let left: toml::Table = CODEX(&text, None).unwrap().parse().unwrap();
    assert_eq!(left["hooks"]["Stop"][1]["matcher"].as_str(), Some("mine"));
}
