//! The encoding of published messages and of subscription queries.

use super::codec::codec;
use redynamo_commands::node::pubsub::{Listening, News};

codec!(struct News { shard, channel, message });
codec!(enum Listening: "question about subscribers" {
    1 => Channels { shard, pattern },
    2 => Numbers { shard, channels },
    3 => Patterns,
});

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::codec::Codec;
    use redynamo_base::codec::Reader;

    #[test]
    fn published_messages_and_subscription_queries_round_trip() {
        let news = News {
            shard: true,
            channel: "c".into(),
            message: "m\r\n".into(),
        };
        let mut wire = BytesMut::new();
        news.put(&mut wire);
        assert_eq!(News::read(&mut Reader::new(wire.freeze())), Ok(news));
        for asked in [
            Listening::Channels {
                shard: true,
                pattern: Some("a*".into()),
            },
            Listening::Channels {
                shard: false,
                pattern: None,
            },
            Listening::Numbers {
                shard: false,
                channels: vec!["a".into(), "".into()],
            },
            Listening::Patterns,
        ] {
            let mut wire = BytesMut::new();
            asked.put(&mut wire);
            assert_eq!(Listening::read(&mut Reader::new(wire.freeze())), Ok(asked));
        }
    }
}
