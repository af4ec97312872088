//! Waits for a future where there may be no async runtime.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use crate::error::EvalError;
use crate::simulated::{self, lockstep};

/// How often [`block_on_while`] checks for cancellation.
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Waits for a future on this thread.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    if simulated::current().is_some() {
        let Ok(result) = lockstep::block_on(future, || Ok::<_, Infallible>(()));
        return result;
    }
    let Ok(result) = poll_until_ready(future, || {
        thread::park();
        Ok::<_, Infallible>(())
    });
    result
}

/// Waits for a future on this thread, or until `check_cancelled` fails.
pub(super) fn block_on_while<T>(
    future: impl Future<Output = Result<T, EvalError>>,
    check_cancelled: &dyn Fn() -> Result<(), EvalError>,
) -> Result<T, EvalError> {
    if simulated::current().is_some() {
        return lockstep::block_on(future, check_cancelled)?;
    }
    poll_until_ready(future, || {
        check_cancelled()?;
        thread::park_timeout(CANCEL_CHECK_INTERVAL);
        Ok::<_, EvalError>(())
    })?
}

/// Polls a future; `pause` is called while it is pending.
fn poll_until_ready<T, E>(
    future: impl Future<Output = T>,
    pause: impl Fn() -> Result<(), E>,
) -> Result<T, E> {
    struct Unpark(Thread);

    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }

    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Ok(result);
        }
        pause()?;
    }
}
