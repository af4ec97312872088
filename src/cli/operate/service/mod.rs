//! `evalmesh service`: has systemd or launchd run `evalmesh up` from boot on.

mod files;

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command as Process;
use std::time::Duration;

use etcetera::BaseStrategy;

use self::files::{LABEL, MARKER, UNIT};
use crate::cli::{DataDir, Failure, exit, note, print_text};
use crate::node::config::Config;
use crate::private_files;

/// How long launchd may take to release a stopped agent. It kills one after 20 seconds.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Install the service, and start it.
    ///
    /// It takes the place of the background node. Run this again after you have moved evalmesh.
    Install(InstallArgs),
    /// Stop the service, and remove it. The data directory stays.
    Uninstall(Target),
}

#[derive(Debug, clap::Args)]
pub(crate) struct InstallArgs {
    #[command(flatten)]
    target: Target,
    /// With --system: the user whose node it is [default: the one who ran sudo].
    #[arg(long, value_name = "NAME", requires = "system")]
    user: Option<String>,
    /// Print the file of the service, and change nothing.
    #[arg(long)]
    print: bool,
    #[command(flatten)]
    data: DataDir,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Target {
    /// A systemd service of the whole system, instead of one of this user. Needs root.
    #[arg(long)]
    system: bool,
    /// The service manager [default: launchd on macOS, else systemd].
    #[arg(long, value_name = "NAME")]
    manager: Option<Manager>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Manager {
    Systemd,
    Launchd,
}

/// Where a service is installed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    User,
    System,
    Launchd,
}

pub(crate) fn run(command: &Command) -> Result<u8, Failure> {
    match command {
        Command::Install(args) => install(args),
        Command::Uninstall(target) => uninstall(target.place()?),
    }
    .map(|()| exit::OK)
}

fn install(args: &InstallArgs) -> Result<(), Failure> {
    let place = args.target.place()?;
    let text = service_file(args, place)?;
    if args.print {
        return print_text(&text);
    }
    let path = place.path()?;
    let old = own_file(&path)?;
    let write = |text: &str| {
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        private_files::replace_durably(&path, text.as_bytes())?;
        // systemd warns of a unit that not all can read.
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o644))
    };
    write(&text).map_err(|error| unwritable(&path, &error))?;
    if let Err(failure) = place.start(&path) {
        // Otherwise the manager would try to start it again and again.
        if let Some(old) = old {
            drop(write(&old).map(|()| place.start(&path)));
        } else {
            drop((place.stop(), std::fs::remove_file(&path), place.reload()));
        }
        return Err(failure);
    }
    note!("installed {}, and started the node", path.display());
    let lingers = |user| Path::new("/var/lib/systemd/linger").join(user).exists();
    if place == Place::User && !std::env::var_os("USER").is_some_and(lingers) {
        note!("it runs only while you are logged in, until you run `loginctl enable-linger`");
    }
    Ok(())
}

fn service_file(args: &InstallArgs, place: Place) -> Result<String, Failure> {
    let usage = |message: String| Failure::new(exit::USAGE, message, None);
    let program = std::env::current_exe().map_err(|error| usage(error.to_string()))?;
    let data = match place {
        // The default is that of the service's user, not that of root.
        Place::System => args.data.data.clone(),
        _ => Some(args.data.resolve()?),
    };
    let data = data.map(std::path::absolute).transpose();
    let data = data.map_err(|error| usage(format!("--data: {error}")))?;
    // A node with invalid settings would fail again and again.
    data.as_deref().map(Config::load).transpose()?;
    match place {
        Place::Launchd => files::launchd(&program, &data.unwrap_or_default()),
        Place::User => files::systemd(&program, data.as_deref(), None),
        Place::System => {
            let user = args.user.clone().or_else(|| std::env::var("SUDO_USER").ok());
            let user = user.ok_or_else(|| {
                Failure::new(exit::USAGE, "whose node is it?", "name the user with --user")
            })?;
            files::systemd(&program, data.as_deref(), Some(&user))
        }
    }
    .map_err(usage)
}

fn uninstall(place: Place) -> Result<(), Failure> {
    let path = place.path()?;
    if own_file(&path)?.is_none() {
        note!("no service is installed at {}", path.display());
        return Ok(());
    }
    place.stop()?;
    std::fs::remove_file(&path).map_err(|error| unwritable(&path, &error))?;
    place.reload()?;
    note!("stopped the node, and removed {}", path.display());
    Ok(())
}

/// The text of an installed service. One that was written by hand is an error.
fn own_file(path: &Path) -> Result<Option<String>, Failure> {
    match std::fs::read_to_string(path) {
        Ok(text) if text.contains(MARKER) => Ok(Some(text)),
        Ok(_) => {
            let message = format!("{} was not written by `evalmesh service`", path.display());
            Err(Failure::new(exit::FAILED, message, "stop that service, and remove its file"))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Failure::unreadable(path, &error)),
    }
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    let message = format!("cannot change {}: {error}", path.display());
    Failure::new(exit::FAILED, message, "check its permissions; --system needs root")
}

impl Target {
    fn place(&self) -> Result<Place, Failure> {
        let native = if cfg!(target_os = "macos") { Manager::Launchd } else { Manager::Systemd };
        match (self.manager.unwrap_or(native), self.system) {
            (Manager::Systemd, false) => Ok(Place::User),
            (Manager::Systemd, true) => Ok(Place::System),
            (Manager::Launchd, false) => Ok(Place::Launchd),
            (Manager::Launchd, true) => {
                Err(Failure::new(exit::USAGE, "--system needs systemd", "leave it out"))
            }
        }
    }
}

impl Place {
    fn path(self) -> Result<PathBuf, Failure> {
        let user = || {
            etcetera::choose_base_strategy().map_err(|error| {
                Failure::new(exit::FAILED, format!("no home directory: {error}"), "set HOME")
            })
        };
        Ok(match self {
            Self::User => user()?.config_dir().join("systemd/user").join(UNIT),
            Self::System => Path::new("/etc/systemd/system").join(UNIT),
            Self::Launchd => user()?.home_dir().join(format!("Library/LaunchAgents/{LABEL}.plist")),
        })
    }

    /// Makes the manager read the file and start the node anew. systemd waits until it is ready.
    fn start(self, path: &Path) -> Result<(), Failure> {
        if self == Self::Launchd {
            let was_loaded = manage(Process::new("launchctl").args(["print", &agent()])).is_ok();
            self.stop()?;
            return bootstrap(path, was_loaded);
        }
        self.reload()?;
        self.systemctl(&["enable", UNIT])?;
        self.systemctl(&["restart", UNIT]).map_err(|_| {
            let hint = match self {
                Self::User => "`journalctl --user -e -u evalmesh` says why",
                _ => "`journalctl -e -u evalmesh` says why",
            };
            Failure::new(exit::FAILED, "the node did not start, so nothing was installed", hint)
        })
    }

    /// Stops the node, and keeps it from starting at boot.
    fn stop(self) -> Result<(), Failure> {
        if self == Self::Launchd {
            // This fails if it is not loaded.
            drop(manage(Process::new("launchctl").args(["bootout", &agent()])));
            return Ok(());
        }
        self.systemctl(&["disable", "--now", UNIT])
    }

    fn reload(self) -> Result<(), Failure> {
        if self == Self::Launchd { Ok(()) } else { self.systemctl(&["daemon-reload"]) }
    }

    fn systemctl(self, args: &[&str]) -> Result<(), Failure> {
        manage(Process::new("systemctl").args((self == Self::User).then_some("--user")).args(args))
    }
}

/// Has launchd load the agent. That fails until the one before it is gone, which may be seconds
/// after `bootout` has returned.
fn bootstrap(path: &Path, was_loaded: bool) -> Result<(), Failure> {
    let attempt = || manage(Process::new("launchctl").args(["bootstrap", &domain()]).arg(path));
    if was_loaded {
        for _ in 0..RELEASE_TIMEOUT.as_millis() / RELEASE_POLL_INTERVAL.as_millis() {
            if attempt().is_ok() {
                return Ok(());
            }
            std::thread::sleep(RELEASE_POLL_INTERVAL);
        }
    }
    attempt()
}

/// The name of the agent in launchd.
fn agent() -> String {
    format!("{}/{LABEL}", domain())
}

/// The name of this user's session in launchd.
fn domain() -> String {
    format!("gui/{}", rustix::process::getuid().as_raw())
}

/// Runs a command of the service manager.
fn manage(command: &mut Process) -> Result<(), Failure> {
    let why = match command.output() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().replace('\n', " "),
        Err(error) => error.to_string(),
    };
    let words = [command.get_program()].into_iter().chain(command.get_args());
    let line = words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
    let hint = "any other supervisor can run `evalmesh up`";
    Err(Failure::new(exit::FAILED, format!("`{line}` failed: {why}"), hint))
}
