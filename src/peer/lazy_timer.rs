//! A timer for frequent waits that usually end before their deadlines.
//!
//! Setting one of tokio's timers takes a lock, and a system call if it is the next to fire. This one is set only when it has fired, or
//! would fire too late.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::time::{Instant, Sleep, sleep_until};

use redynamo_base::tally::Tallied;

#[derive(Debug, Default)]
pub struct LazyTimer(Option<Pin<Box<Sleep>>>);

impl LazyTimer {
    /// Returns `None` at the deadline.
    pub fn timeout_at<F: Future + Unpin>(
        &mut self,
        deadline: Instant,
        mut work: F,
    ) -> impl Future<Output = Option<F::Output>> {
        poll_fn(move |context| match Pin::new(&mut work).poll(context) {
            Poll::Ready(done) => Poll::Ready(Some(done)),
            Poll::Pending => self.poll_until(deadline, context).map(|()| None),
        })
    }

    pub fn poll_until(&mut self, deadline: Instant, context: &mut Context<'_>) -> Poll<()> {
        let sleep = self.0.get_or_insert_with(|| {
            Tallied::Timers.add(1);
            Box::pin(sleep_until(deadline))
        });
        while sleep.deadline() > deadline || sleep.as_mut().poll(context).is_ready() {
            if sleep.deadline() == deadline {
                return Poll::Ready(());
            }
            Tallied::Timers.add(1);
            sleep.as_mut().reset(deadline);
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;

    use tokio::time::{Duration, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_wait_ends_at_its_own_deadline_and_not_at_that_of_another() {
        let (mut timer, began) = (LazyTimer::default(), Instant::now());
        let at = |ms| began + Duration::from_millis(ms);
        let quick = pin!(sleep(Duration::from_millis(5)));
        assert_eq!(timer.timeout_at(at(20), quick).await, Some(()));
        assert_eq!(timer.timeout_at(at(25), pending::<()>()).await, None);
        assert_eq!(Instant::now(), at(25));
        let quick = pin!(sleep(Duration::from_millis(5)));
        assert_eq!(timer.timeout_at(at(900), quick).await, Some(()));
        assert_eq!(timer.timeout_at(at(40), pending::<()>()).await, None);
        assert_eq!(Instant::now(), at(40));
    }
}
