//! Lets [`crate::commands`] cache system commands with the machinery of [`Tool`], a memoized
//! function whose cache key includes the files that it read.
//!
//! Unlike an ordinary tool, a command returns output and files rather than a JSON value. It is not
//! deterministic, so it has the class `Observed`: the first recorded result is the one that is
//! reused.

use std::marker::PhantomData;
use std::path::PathBuf;
use std::sync::Arc;

use serde::Serialize;

use super::question::CallStack;
use super::{Call, Host, NoAnswer, Policy, Tool, Workspace};
use crate::error::EvalError;
use crate::id::ContentId;
use crate::reply::Reply;
use crate::request::Class;

/// A reply, and the id under which it is recorded. `None` if it is not recorded.
pub(crate) type Answered = (Reply, Option<ContentId>);

/// A tool with arguments `A` whose function returns a raw [`Reply`].
pub(crate) struct CommandTool<A>(Tool<A, (), ()>);

impl Host {
    /// Defines a command tool. `entry` is part of the key, and separates different uses. `function`
    /// runs on a cache miss and registers what the command read with its [`Call`].
    pub(crate) fn command<A, R>(
        &self,
        entry: &'static str,
        workspace: PathBuf,
        function: impl Fn(Call) -> R + Send + Sync + 'static,
    ) -> CommandTool<A>
    where
        R: Future<Output = Result<Reply, EvalError>> + Send + 'static,
    {
        CommandTool(Tool {
            host: self.clone(),
            name: "command".parse(),
            version: 1,
            entry,
            class: Class::Observed,
            records_without_dependencies: true,
            workspace: Arc::new(Workspace::new(workspace)),
            function: Arc::new(move |call, _| Box::pin(function(call))),
            callers: CallStack::default(),
            types: PhantomData,
        })
    }
}

impl<A: Serialize> CommandTool<A> {
    /// The recorded reply, or that of a new run, as the policy says.
    pub(crate) async fn answer(&self, policy: Policy, arguments: &A) -> Result<Answered, NoAnswer> {
        let (reply, _, question) = self.0.with(policy).answer(arguments).await?;
        Ok((reply, question.map(|question| question.id)))
    }

    /// As [`Tool::forget`].
    pub(crate) async fn forget(&self, arguments: &A) -> Result<bool, EvalError> {
        self.0.forget(arguments).await
    }
}
