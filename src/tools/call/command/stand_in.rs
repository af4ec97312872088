//! Commands in a simulated fleet, where the test supplies a function for each program.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::process::Output;
use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;

use super::Command;
use crate::simulated::Process;
use crate::tools::Call;

pub(crate) type StandIn = Arc<
    dyn Fn(Call, std::process::Command) -> BoxFuture<'static, io::Result<Output>> + Send + Sync,
>;

/// The stand-ins of a simulated process, by program.
#[derive(Default)]
pub(crate) struct StandIns(pub(crate) OnceLock<BTreeMap<OsString, StandIn>>);

pub(super) async fn run(process: &dyn Process, command: Command) -> io::Result<Output> {
    let Command { call, argv, env, dir } = command;
    let all = process.statics().get::<StandIns>();
    let Some(stand_in) = all.0.get().and_then(|all| all.get(&argv[0])) else {
        let program = argv[0].display();
        let why =
            format!("the command `{program}` has no stand-in; add `.command({program:?}, ..)`");
        process.fail("no stand-in", why.clone());
        return Err(io::Error::new(io::ErrorKind::NotFound, why));
    };
    let mut command = std::process::Command::new(&argv[0]);
    let dir = call.workspace.path(&call.workspace.name(&dir)?);
    command.args(&argv[1..]).envs(env).current_dir(dir);
    stand_in(call, command).await
}
