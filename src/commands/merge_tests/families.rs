//! The commands of each type, in the notation of [`random_line`](super::random_line). `#` is a number that rises.

pub(super) struct Family {
    pub(super) writes: &'static str,
    /// Together they show the whole value of the key `k`.
    pub(super) reads: &'static str,
}

pub(super) const ANY_TYPE: Family = Family {
    writes: "PEXPIRE k <50|150|9000>; PEXPIRE k <50|150|9000>; PEXPIRE k 250 <NX|XX|GT|LT>; PERSIST k; SLEEP 100; SLEEP 100; \
             SLEEP 1; DEL k; <FLUSHDB|RENAME k j|RENAME j k|COPY k j REPLACE|COPY j k REPLACE>",
    reads: "TYPE k; EXISTS k; PTTL k",
};

pub(super) const STRINGS: Family = Family {
    writes: "SET k <a|7|1.5> <|NX|XX|GET|KEEPTTL|PX 50|PX 150>; APPEND k <b|1>; SETRANGE k 1 2; INCR k; \
             <GETDEL k|GETEX k PX 150|GETEX k PERSIST|DELEX k IFEQ a>",
    reads: "GET k; STRLEN k",
};

pub(super) const COUNTERS: Family = Family {
    writes: "INCR k; INCRBY k <100|-3|0>; INCREX k UBOUND 101 <|PX 150|PX 50 ENX>; SET k 10 <|KEEPTTL|PX 50|PX 150>",
    reads: "GET k",
};

pub(super) const FLOATS: Family = Family {
    writes: "INCRBYFLOAT k <0.5|-0.5|0.1|5|5000.1>; INCRBYFLOAT k <0.5|1e30>; INCREX k BYFLOAT 1.5; INCRBY k 5; \
             SET k <10|2.50|1e3|a> <|KEEPTTL|PX 150>",
    reads: "GET k",
};

pub(super) const BITMAPS: Family = Family {
    writes: "SETBIT k <1|9|70> <0|1>; BITFIELD k INCRBY u8 <0|8> 77; BITOP <OR|XOR> k k j",
    reads: "GET k; BITCOUNT k; BITPOS k 1",
};

pub(super) const HYPERLOGLOGS: Family = Family {
    writes: "PFADD k <a|b|#>; PFADD k # c; PFMERGE k j",
    reads: "PFCOUNT k",
};

pub(super) const HASHES: Family = Family {
    writes: "HSET k <a|b> <1|x|2.5>; HSET k a 1 b 2 c 3 d 4 e 5; HSETNX k a 3; HINCRBY k <a|b> 5; HINCRBYFLOAT k <a|b> 0.5; \
             HDEL k <a|b>",
    reads: "HGETALL k; HLEN k; HMGET k a b; HPTTL k FIELDS 2 a b",
};

pub(super) const EXPIRING_FIELDS: Family = Family {
    writes: "HSETEX k <PX 50|PX 150|KEEPTTL|> FIELDS 1 <a|b> 1; HINCRBY k <a|b> 5; HINCRBYFLOAT k a 0.5; \
             HPEXPIRE k <50|150> <||NX|GT> FIELDS 2 a b; <HPERSIST k|HGETDEL k|HGETEX k PX 50> FIELDS 1 a; SLEEP 100",
    reads: HASHES.reads,
};

pub(super) const SETS: Family = Family {
    writes: "SADD k <a|b|#>; SADD k <a|a b c d e>; SREM k <a|b|a b>; <SMOVE k j a|SUNIONSTORE k k j|SDIFFSTORE k k j>",
    reads: "SMEMBERS k; SCARD k; SMISMEMBER k a b",
};

pub(super) const SORTED_SETS: Family = Family {
    writes: "ZADD k <||NX|XX|GT> CH <1|2.5|9> <a|b>; ZADD k 1 a 2 b 3 c 4 d 5 e; ZINCRBY k <1|0.1> <a|b>; ZINCRBY k 3 a; \
             <ZREM k a|ZPOPMIN k|ZPOPMAX k>; <ZREMRANGEBYSCORE k 2 4|ZUNIONSTORE k 2 k j|GEOADD k 13 38 b>",
    reads: "ZRANGE k 0 -1 WITHSCORES; ZCARD k; ZMSCORE k a b; ZRANK k a; ZCOUNT k 2 5",
};

pub(super) const LISTS: Family = Family {
    writes: "<LPUSH|RPUSH|RPUSHX> k <a|#>; RPUSH k <a|a b c d e>; <LPOP|RPOP> k <|2>; LSET k <0|-1> #; \
             LINSERT k <BEFORE|AFTER> a #; <LREM k 1 a|LTRIM k 1 2|LMOVE k k LEFT RIGHT|LMOVE k j RIGHT LEFT>",
    reads: "LRANGE k 0 -1; LLEN k; LINDEX k 1; LINDEX k -1; LPOS k a",
};

pub(super) const STREAMS: Family = Family {
    writes: "XADD k <||MAXLEN 2|NOMKSTREAM> #-1 f v; XADD k #-1 f v; XTRIM k <MAXLEN 0|MAXLEN 1|MINID 5>; \
             XDEL k <1|2|3|4|5|6>-1; XGROUP <CREATE k g 0 MKSTREAM|DESTROY k g|CREATECONSUMER k g c>",
    reads: "XRANGE k - +; XREVRANGE k + - COUNT 1; XLEN k; XREAD STREAMS k 3; XPENDING k g",
};

pub(super) const JSON: Family = Family {
    writes: r#"JSON.SET k $ <'{"a":[1,2,3],"b":{"a":#}}'|'{"c":#,"a":[{"b":1}]}'|[#,[2]]>; JSON.SET k $ '{"a":[#],"b":{}}' NX;
               JSON.<SET|MERGE> k <$.a|$.b|$.b.c|$.a[0]> <#|[#,5]|'{"a":#}'|'{"b":[#]}'>; JSON.<DEL|CLEAR> k <$.a|$.b.a|$..[0]>;
               JSON.<ARRAPPEND k $.a #|ARRINSERT k $.a 1 #|ARRPOP k $.a|ARRTRIM k $.a 1 1|NUMINCRBY k $..a 1>"#,
    reads: "JSON.GET k; JSON.GET k $..*; JSON.ARRLEN k $..*; JSON.OBJLEN k $; JSON.GET k $.a[-1]; JSON.TYPE k $.c",
};

pub(super) const BLOOM_FILTERS: Family = Family {
    writes: "BF.ADD k <a|b|#>; BF.INSERT k CAPACITY <1|3> ITEMS <a|c> #",
    reads: "BF.MEXISTS k a b c; BF.CARD k; BF.INFO k",
};

pub(super) const MIXED_TYPES: Family = Family {
    writes: "SET k 1 <|KEEPTTL|PX 150>; INCR k; APPEND k 1; SADD k a; SREM k a; HINCRBY k a 1; RPUSH k a; LPOP k",
    reads: "GET k; SMEMBERS k; HGETALL k; LRANGE k 0 -1",
};
