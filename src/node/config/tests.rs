use super::*;

fn load(text: &str, variables: &[(&str, &str)]) -> Result<Config, String> {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join(FILE), text).unwrap();
    let variable = |name: &str| Some(variables.iter().find(|it| it.0 == name)?.1.into());
    Config::load_with(directory.path(), variable).map_err(|error| error.to_string())
}

#[test]
fn the_default_file_has_the_defaults_of_a_builder() {
    let config = load(DEFAULT, &[]).unwrap();
    assert!(config.settings.iter().all(|setting| setting.source == Source::Default));
    assert_eq!(config.values.memory, crate::cassette::limits::RAM_BYTES);
    #[cfg(feature = "wasm")]
    {
        use crate::evaluator::wasm::WasmLimits;
        use crate::evaluator::wasm::worker::WorkerConfig;

        let (values, worker) = (&config.values, WorkerConfig::new(""));
        assert_eq!((values.compile_time, values.compile_memory), (worker.time, worker.memory));
        assert_eq!(values.wasm_instances, WasmLimits::default().instances);
    }
    #[cfg(feature = "net")]
    assert_eq!(format!("{:?}", config.network()), format!("{:?}", crate::node::Network::default()));
}

#[test]
fn a_builder_keeps_what_it_was_told_and_takes_the_rest() {
    let text = "memory = 5\ndisk_budget = '1 GB'\npatience = '2s'\naccept = 'own'\ngrants = 'eval'";
    let builder = NodeBuilder::default().memory_budget(7).configured(load(text, &[]).unwrap());
    assert_eq!((builder.memory_budget, builder.disk_budget), (Some(7), Some(1_000_000_000)));
    assert_eq!(builder.fallback_delay.unwrap().as_secs(), 2);
    assert!(builder.accept.unwrap().is_own_only());
    assert_eq!(builder.granted_capabilities, ["eval".parse().unwrap()]);
}

#[test]
fn variables_override_the_file_unless_they_are_empty() {
    let variables =
        [("EVALMESH_LISTEN", "127.0.0.1:1, [::1]:2"), ("EVALMESH_GPU", "0"), ("EVALMESH_MDNS", "")];
    let values = load("\u{feff}gpu = true\r\nmdns = false\r\n", &variables).unwrap().values;
    assert_eq!((values.listen.len(), values.gpu, values.mdns), (2, false, false));
}

#[test]
fn a_mistake_is_named_with_its_line() {
    for (text, expected) in [
        ("\nacept = 'own'", ":2: unknown key `acept`; the nearest is `accept`"),
        ("no-mdns = true", ":1: unknown key `no-mdns`; the nearest is `mdns`"),
        ("# é\n\naccept = own", ":3: "),
        ("[node]\naccept = 'own'", ":1: `node`: this file has no sections"),
        ("gpu = []", ":1: `gpu`: expected one value"),
        ("memory = -1", ":1: `memory`: expected a size"),
        ("wasm_instances = 0", ":1: `wasm_instances`: expected 1 to"),
        ("patience = 5", ":1: `patience`: expected a time"),
        ("listen = ['7117']", ":1: `listen`: expected IP:PORT, found \"7117\""),
        ("name = \"a\\nb\"", ":1: `name`: expected one line"),
    ] {
        let error = load(text, &[]).unwrap_err();
        assert!(error.contains(expected) && !error.contains('\n'), "{text}: {error}");
    }
    let error = load("", &[("EVALMESH_GPU", "none")]).unwrap_err();
    assert!(error.starts_with("EVALMESH_GPU: "), "{error}");
}

#[test]
fn a_saved_value_leaves_the_rest_of_the_file_alone() {
    for (before, after) in [
        ("", "gpu = false\n"),
        ("# why\n'gpu' = true # so\n", "# why\n'gpu' = false # so\n"),
        ("\u{feff}gpu = true", "\u{feff}gpu = false"),
        ("# a\r\n#gpu = true\r\n# b", "# a\r\n#gpu = true\r\ngpu = false\r\n# b\r\n"),
        ("peers = [\n#gpu = 1\n]", "peers = [\n#gpu = 1\n]\ngpu = false\n"),
    ] {
        assert_eq!(file::with_value(before, "gpu", &false.into()).unwrap(), after);
    }
}

#[test]
fn a_size_is_written_exactly() {
    for bytes in [0, 1, 3 << 20, (1 << 30) + 1, 50_000_000_000, u64::MAX] {
        assert_eq!(values::parse_budget(&values::size_text(bytes)), Ok(bytes));
    }
}

#[test]
fn a_size_may_have_any_space_before_its_unit() {
    for text in ["2KiB", "2 KiB", "2\u{a0}KiB", "2\u{202f}KiB"] {
        assert_eq!(values::parse_budget(text), Ok(2048), "{text:?}");
    }
}
