//! The configuration of a node: `config.toml` in its data directory.
//!
//! Each key takes its value from the last of these that has one: the default, the settings files
//! of released versions, the file, a variable, an option of `evalmesh up`. Whatever its source, a
//! value is a list of *words*, which `values` parses.
//!
//! `default.toml` defines the keys and their defaults. To add a key, add it there and to `values`.
//!
//! Invariant: only the process that holds the directory's lock writes the file.

pub(crate) mod bucket;
mod file;
mod former;
#[cfg(test)]
mod tests;
mod values;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, fs, io};

use tracing::{info, warn};

use self::values::Values;
pub(super) use self::values::default_name;
#[cfg(feature = "cli")]
pub(crate) use self::values::{
    accept_text, host_name, parse_budget, parse_name, parse_size, size_text,
};
use super::builder::{NodeBuilder, StartError};
#[cfg(feature = "wasm")]
use crate::evaluator::wasm::{RemoteConfig, fetch_from};
use crate::private_files;

/// The name of the file in the data directory.
const FILE: &str = "config.toml";
/// The file that a new data directory gets.
pub(crate) const DEFAULT: &str = include_str!("default.toml");

/// The checked settings of a data directory.
#[derive(Debug, Clone)]
pub(crate) struct Config {
    directory: PathBuf,
    /// In the order of `default.toml`.
    pub(crate) settings: Vec<Setting>,
    values: Values,
    /// The places of `artifacts`.
    #[cfg(feature = "wasm")]
    remotes: Vec<RemoteConfig>,
    /// What [`Self::save`] writes into the file.
    unsaved: BTreeMap<&'static str, toml::Value>,
}

/// A key with its value.
#[derive(Debug, Clone)]
pub(crate) struct Setting {
    pub(crate) key: &'static str,
    /// A list, a boolean, a number or a string, like the default of the key.
    pub(crate) value: toml::Value,
    pub(crate) source: Source,
}

/// Where a value comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Source {
    Default,
    /// A settings file of a released version.
    Former(PathBuf),
    /// A line of the file.
    File(PathBuf, usize),
    Variable(String),
    #[cfg(feature = "cli")]
    Flag,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::Former(path) => write!(f, "{}", path.display()),
            Self::File(path, line) => write!(f, "{}:{line}", path.display()),
            Self::Variable(name) => f.write_str(name),
            #[cfg(feature = "cli")]
            Self::Flag => f.write_str("the command line"),
        }
    }
}

impl Source {
    fn error(&self, problem: impl fmt::Display) -> StartError {
        StartError::Config(format!("{self}: {problem}"))
    }
}

impl Config {
    /// Reads the settings of a directory and the variables of this process. Writes nothing.
    pub(crate) fn load(directory: &Path) -> Result<Self, StartError> {
        Self::load_with(directory, |name| std::env::var_os(name))
    }

    fn load_with(
        directory: &Path,
        variable: impl Fn(&str) -> Option<std::ffi::OsString>,
    ) -> Result<Self, StartError> {
        let mut config = Self::defaults(directory);
        // `save` deletes this after it has written the file, so it must be read first.
        let mut former = former::exposure(directory)?;
        let text = file::read(&config.path())?;
        if text.is_none() {
            former.extend(former::disk_budget(directory));
        }
        for (key, words, source) in former {
            config.set_and_keep(key, &words, source)?;
        }
        for entry in file::entries(&config.path(), text.as_deref().unwrap_or_default())? {
            config.set(&entry.key, &entry.words, entry.source)?;
            config.unsaved.remove(entry.key.as_str());
        }
        for Setting { key, value, .. } in config.settings.clone() {
            let name = format!("EVALMESH_{}", key.to_uppercase());
            let Some(text) = variable(&name).filter(|text| !text.is_empty()) else { continue };
            let source = Source::Variable(name);
            let text = text.into_string().map_err(|_| source.error("this is not UTF-8"))?;
            let words = if value.is_array() {
                text.split([',', ' ']).filter(|word| !word.is_empty()).map(str::to_owned).collect()
            } else {
                vec![text]
            };
            config.set(key, &words, source)?;
        }
        #[cfg(feature = "wasm")]
        {
            config.remotes = config.open_remotes()?;
        }
        Ok(config)
    }

    #[cfg(feature = "wasm")]
    fn open_remotes(&self) -> Result<Vec<RemoteConfig>, StartError> {
        let Values { artifacts, artifact_signers: signers, artifact_source, .. } = &self.values;
        let setting = self.settings.iter().find(|setting| setting.key == "artifacts");
        let source = &setting.expect("it is in default.toml").source;
        let open = |place: &String| {
            if signers.is_empty() {
                return Err(source.error("`artifacts` needs `artifact_signers`"));
            }
            let fetch = fetch_from(place, &self.directory)
                .map_err(|why| source.error(format!("`artifacts`: {why}")))?;
            Ok(RemoteConfig { signers: signers.clone(), source: artifact_source.clone(), fetch })
        };
        // Programs of different builds share the file, so this is no error.
        let is_usable = |place: &&String| {
            let is_usable = cfg!(feature = "artifacts-http") || !place.contains("://");
            if !is_usable {
                warn!("this build has no HTTPS, and reads `artifacts` only from directories");
            }
            is_usable
        };
        artifacts.iter().filter(is_usable).map(open).collect()
    }

    fn defaults(directory: &Path) -> Self {
        let lines = DEFAULT.lines().filter_map(|line| line.strip_prefix('#')?.split_once(" = "));
        let settings = lines.filter(|(key, _)| !key.starts_with(' ')).map(|(key, value)| {
            let value = value.parse().expect("the defaults are TOML");
            Setting { key, value, source: Source::Default }
        });
        let mut config = Self {
            directory: directory.to_owned(),
            settings: settings.collect(),
            values: Values::default(),
            #[cfg(feature = "wasm")]
            remotes: Vec::new(),
            unsaved: BTreeMap::new(),
        };
        for Setting { key, value, source } in config.settings.clone() {
            let words = file::words(&value).expect("the defaults are words");
            config.set(key, &words, source).expect("the defaults are valid");
        }
        config
    }

    #[cfg(feature = "cli")]
    pub(crate) fn accept(&self) -> &crate::request::Accept {
        &self.values.accept
    }

    #[cfg(feature = "bucket")]
    pub(crate) fn bucket(&self) -> &bucket::BucketSettings {
        &self.values.bucket
    }

    /// The path of the file, which need not exist.
    pub(crate) fn path(&self) -> PathBuf {
        self.directory.join(FILE)
    }

    fn set(&mut self, key: &str, words: &[String], source: Source) -> Result<&Setting, StartError> {
        let Some(index) = self.settings.iter().position(|setting| setting.key == key) else {
            let lower_case = key.to_lowercase();
            let distance = |known: &&str| strsim::damerau_levenshtein(known, &lower_case);
            let keys = self.settings.iter().map(|setting| setting.key);
            let nearest = keys.min_by_key(distance).unwrap_or_default();
            return Err(source.error(format!("unknown key `{key}`; the nearest is `{nearest}`")));
        };
        self.values.set(key, words).map_err(|why| source.error(format!("`{key}`: {why}")))?;
        let setting = &mut self.settings[index];
        setting.value = match setting.value {
            toml::Value::Array(_) => words.to_vec().into(),
            toml::Value::Boolean(_) => (values::parse_switch(&words[0]) == Ok(true)).into(),
            toml::Value::Integer(_) => words[0].trim().parse::<i64>().unwrap_or_default().into(),
            _ => words[0].clone().into(),
        };
        setting.source = source;
        Ok(setting)
    }

    /// Sets a value that [`Self::save`] will write into the file.
    pub(crate) fn set_and_keep(
        &mut self,
        key: &str,
        words: &[String],
        source: Source,
    ) -> Result<(), StartError> {
        let Setting { key, value, .. } = self.set(key, words, source)?.clone();
        self.unsaved.insert(key, value);
        Ok(())
    }

    /// The name of this machine.
    #[cfg(feature = "cli")]
    pub(crate) fn name(&self) -> &str {
        &self.values.name
    }

    /// The network of a node that commands and agents rely on: it starts even if its port is taken
    /// or this machine has lost an address.
    #[cfg(feature = "net")]
    pub(crate) fn network(&self) -> super::Network {
        let is_local = |address: &std::net::SocketAddr| {
            let bound = std::net::UdpSocket::bind((address.ip(), 0));
            bound.inspect_err(|error| warn!(%address, %error, "cannot listen there")).is_ok()
        };
        let Values { listen, peers, mdns, quic, .. } = &self.values;
        let transport = match quic {
            #[cfg(feature = "quic")]
            true => crate::net::TransportKind::Quic,
            #[cfg(not(feature = "quic"))]
            true => {
                warn!("this build has no QUIC, and uses TCP");
                crate::net::TransportKind::default()
            }
            false => crate::net::TransportKind::default(),
        };
        let listen = listen.iter().copied().filter(is_local).collect();
        super::Network { listen, any_port: true, peers: peers.clone(), mdns: *mdns, transport }
    }

    /// Creates the file if there is none, and writes options and former settings into it. A
    /// failure does not keep the node from starting.
    fn save(&self) {
        if let Err(error) = self.try_save() {
            warn!(file = %self.path().display(), %error, "the settings are not saved");
        }
    }

    fn try_save(&self) -> io::Result<()> {
        // If the file is a link, it stays one.
        let path = fs::canonicalize(self.path()).unwrap_or_else(|_| self.path());
        let old = file::read(&path).map_err(io::Error::other)?;
        let mut new = old.clone().unwrap_or_else(|| DEFAULT.to_owned());
        let mut changed = Vec::new();
        for (key, value) in &self.unsaved {
            let edited = file::with_value(&new, key, value).map_err(io::Error::other)?;
            if edited != new {
                changed.push(*key);
            }
            new = edited;
        }
        if old.as_ref() != Some(&new) {
            private_files::replace_durably(&path, new.as_bytes())?;
        }
        if !changed.is_empty() {
            info!(file = %path.display(), keys = changed.join(" "), "saved for later starts");
        }
        former::remove(&self.directory)
    }
}

impl NodeBuilder {
    /// Starts the node of a directory for all processes that use it: with its configuration, its
    /// network and the control socket.
    pub(crate) fn start_shared(self, directory: &Path) -> Result<super::Node, StartError> {
        let config = Config::load(directory)?;
        #[cfg(feature = "net")]
        if self.network.is_none() {
            return self.network(config.network()).configured(config).control().start();
        }
        self.configured(config).control().start()
    }

    /// Uses the directory of `config`, and its values for all that was not set on this builder,
    /// except for the network. The node saves `config` when it has started.
    pub(crate) fn configured(mut self, config: Config) -> Self {
        let values = &config.values;
        self.data_dir = Some(config.directory.clone());
        self.accept.get_or_insert_with(|| values.accept.clone());
        self.fallback_delay = self.fallback_delay.or(values.patience);
        self.disk_budget = self.disk_budget.or(values.disk_budget);
        self.keeps = values.keep;
        self.memory_budget.get_or_insert(values.memory);
        self.granted_capabilities.extend(values.grants.iter().cloned());
        self.withheld_capabilities.extend(values.withhold.iter().cloned());
        self.jobs = self.jobs.or(values.jobs);
        self.shared_jobs = self.shared_jobs.or(values.shared_jobs);
        self.home = self.home.or_else(|| Some(values.home.clone()).filter(|it| !it.is_empty()));
        self.stream_profiles.get_or_insert_with(|| values.stream_profiles.clone());
        self.name = Some(values.name.clone());
        #[cfg(feature = "bucket")]
        {
            self.bucket = Some(Arc::new(values.bucket.clone()));
        }
        if values.bucket.address.is_some() && !cfg!(feature = "bucket") {
            warn!("this build lacks the feature `bucket`, and does not use the bucket");
        }
        #[cfg(feature = "wasm")]
        {
            use crate::evaluator::wasm::Compilation;

            self.wasm_limits.instances = values.wasm_instances;
            let mut compilation = Compilation::default();
            if let Compilation::Worker(worker) = &mut compilation {
                (worker.time, worker.memory) = (values.compile_time, values.compile_memory);
            }
            self.compilation.get_or_insert(compilation);
            self.remotes.extend(config.remotes.iter().cloned());
        }
        #[cfg(feature = "gpu")]
        if !values.gpu && matches!(self.gpu, super::builder::GpuUse::Default) {
            self = self.without_gpu();
        }
        Self { on_start: Some(Arc::new(move || config.save())), ..self }
    }
}
