//! Starts tokio tasks with their types erased.
//!
//! tokio compiles up to four copies of its task machinery for each type of future or closure that
//! it is given, which is much of a build's time. Here it sees one type of each, at the cost of two
//! allocations for each task.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinError, JoinHandle};

use crate::error::EvalError;
use crate::simulated;

/// Runs a future as a task of `runtime`.
pub(crate) fn spawn<T: Send + 'static>(
    runtime: &Handle,
    future: impl Future<Output = T> + Send + 'static,
) -> Task<T> {
    Task { handle: spawn_erased(runtime, Box::pin(future.map(erase))), output: PhantomData }
}

fn spawn_erased(
    runtime: &Handle,
    mut future: BoxFuture<'static, AnyOutput>,
) -> JoinHandle<AnyOutput> {
    if simulated::current().is_some() {
        future = Box::pin(simulated::wakes::watched(future));
    }
    runtime.spawn(future)
}

/// Runs work that may wait for the disk on a blocking thread. A simulation makes it a task.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    runtime: &Handle,
    work: impl FnOnce() -> T + Send + 'static,
) -> Task<T> {
    let handle = spawn_erased_work(runtime, Box::new(move || erase(work())));
    Task { handle, output: PhantomData }
}

fn spawn_erased_work(
    runtime: &Handle,
    work: Box<dyn FnOnce() -> AnyOutput + Send>,
) -> JoinHandle<AnyOutput> {
    if simulated::current().is_none() {
        return runtime.spawn_blocking(work);
    }
    let future: BoxFuture<'static, AnyOutput> = Box::pin(async move { work() });
    runtime.spawn(future)
}

type AnyOutput = Box<dyn Any + Send>;

fn erase<T: Send + 'static>(output: T) -> AnyOutput {
    Box::new(output)
}

/// The result of a task, like tokio's `JoinHandle`. Dropping this lets the task go on.
pub(crate) struct Task<T> {
    handle: JoinHandle<AnyOutput>,
    output: PhantomData<fn() -> T>,
}

impl<T> Task<T> {
    pub(crate) fn abort_handle(&self) -> AbortHandle {
        self.handle.abort_handle()
    }
}

impl<T: 'static> Future for Task<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let output = ready!(Pin::new(&mut self.handle).poll(context))?;
        Poll::Ready(Ok(*output.downcast().expect("the task was started with this type")))
    }
}

/// A task that any executor can wait for. Dropping this aborts it. It fails with
/// [`EvalError::Closed`] if its runtime has ended.
pub(crate) struct Pending<T>(Task<T>);

impl<T: Send + 'static> Pending<T> {
    pub(crate) fn spawn(runtime: &Handle, task: impl Future<Output = T> + Send + 'static) -> Self {
        Self(spawn(runtime, task))
    }
}

impl<T: 'static> Future for Pending<T> {
    type Output = Result<T, EvalError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map_err(|_| EvalError::Closed)
    }
}

impl<T> Drop for Pending<T> {
    fn drop(&mut self) {
        self.0.handle.abort();
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn tasks_return_their_outputs() {
        let runtime = Handle::current();
        assert_eq!(spawn(&runtime, async { "text" }).await.unwrap(), "text");
        assert_eq!(spawn_blocking(&runtime, || vec![1, 2]).await.unwrap(), [1, 2]);

        // An output that is itself erased is not taken for the erased output.
        let output = spawn(&runtime, async { erase(7_u8) }).await.unwrap();
        assert_eq!(output.downcast_ref(), Some(&7_u8));
    }

    #[tokio::test]
    async fn a_panic_reaches_the_caller_with_its_message() {
        let error = spawn_blocking::<()>(&Handle::current(), || panic!("why")).await.unwrap_err();
        assert_eq!(error.into_panic().downcast_ref(), Some(&"why"));
    }

    #[tokio::test]
    async fn a_dropped_task_goes_on_and_a_dropped_pending_one_does_not() {
        let (done, result) = oneshot::channel();
        drop(spawn(&Handle::current(), async move { done.send(()) }));
        assert!(result.await.is_ok());

        let (done, result) = oneshot::channel();
        drop(Pending::spawn(&Handle::current(), async move { done.send(()) }));
        assert!(result.await.is_err());
    }
}
