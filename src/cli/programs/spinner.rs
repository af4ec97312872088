//! Shows at a terminal that a program runs or is compiled, if that takes a while.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

/// How long a program may take before a terminal shows that it runs.
const DELAY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Spinner {
    bar: RefCell<Option<ProgressBar>>,
    is_dismissed: Cell<bool>,
}

impl Spinner {
    pub(crate) async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        if let Ok(done) = tokio::time::timeout(DELAY, &mut work).await {
            return done;
        }
        if !self.is_dismissed.get() {
            // Without a terminal the bar is hidden.
            let style = ProgressStyle::with_template("evalmesh: running or compiling, {elapsed}");
            let bar = ProgressBar::new_spinner();
            bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()));
            bar.enable_steady_tick(DELAY);
            self.bar.replace(Some(bar));
        }
        let done = work.await;
        self.clear();
        done
    }

    /// Makes room for the program's own output.
    pub(crate) fn dismiss(&self) {
        self.is_dismissed.set(true);
        self.clear();
    }

    fn clear(&self) {
        if let Some(bar) = self.bar.take() {
            bar.finish_and_clear();
        }
    }
}
