//! `redynamo link`: gives an order about the link to another site, and waits until it has taken effect.

use std::io;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::client::{NodeClient, field, int, text};
use super::orders::CHECK_INTERVAL;
use super::survey::Entrance;
use redynamo_admin::survey::status::duration;
use redynamo_base::timeouts::node::LINK_LAG;
use redynamo_resp::Reply;

/// A merge compares all data before it answers.
const ORDER_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Returns a warning, if there is one, and the state of the link afterwards.
pub(super) async fn give(
    entrance: &Entrance,
    words: &[&str],
) -> io::Result<(Option<String>, Reply)> {
    let mut client = NodeClient::connect(entrance, ORDER_TIMEOUT)?;
    let before = client.ask(&["DYNAMO.LINK"])?;
    let Some(verb) = words.first().map(|it| it.to_lowercase()) else {
        return Ok((None, before));
    };
    client.ask(&[&["DYNAMO.LINK"], words].concat())?;
    let is_forced = verb == "home" && words.len() > 1 && text(field(&before, "role")) != "home";
    let warning = is_forced.then(|| match int(field(&before, "lag-ms")) {
        Some(ms) => format!(
            "This site lacks what the former home has written in the last {}",
            duration(ms.max(1) as f64 / 1e3)
        ),
        None => "This site lacks what the former home has written since it took over".to_owned(),
    });
    // A large copy goes on after this command has ended.
    let until = Instant::now() + LINK_LAG;
    loop {
        let status = client.ask(&["DYNAMO.LINK"])?;
        if is_forced
            || status == Reply::Nil
            || text(field(&status, "state")) == "following"
            || Instant::now() > until
        {
            return Ok((warning, status));
        }
        sleep(CHECK_INTERVAL / 3).await;
    }
}
