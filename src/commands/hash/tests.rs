//! Tests the options, errors and edge cases of hash field expiry against the replies of Redis 8.8.

use crate::core::errors::{NOT_AN_INTEGER, WRONG_TYPE};
use crate::tests::check_all;

const NEGATIVE: &str = "ERR invalid expire time, must be >= 0";
const NO_FIELDS: &str = "ERR Mandatory argument FIELDS is missing or not at the right position";
const NOT_GREATER: &str = "ERR Parameter `numFields` should be greater than 0";
const NO_MATCH: &str = "ERR The `numfields` parameter must match the number of arguments";
const NOT_POSITIVE: &str = "ERR Number of fields must be a positive integer";
const ONE_CONDITION: &str = "ERR Only one of FXX or FNX arguments can be specified";
const ONE_END: &str = "ERR Only one of EX, PX, EXAT, PXAT or KEEPTTL arguments can be specified";
const NO_NUMBER: &str = "ERR invalid number of fields";
const MISCOUNTED: &str = "ERR wrong number of arguments";
const ARITY: &str = "ERR wrong number of arguments for 'hsetex' command";

#[test]
fn hexpire_validates_arguments_and_applies_conditions() {
    check_all(&[
        ("SET s v", "OK"),
        ("HEXPIRE s x FIELDS 1 f", WRONG_TYPE),
        ("HEXPIRE h x FIELDS 1 f", NOT_AN_INTEGER),
        ("HEXPIRE h -1 FIELDS 1 f", NEGATIVE),
        (
            "HEXPIRE h 70368744177 FIELDS 1 f",
            "ERR invalid expire time in 'hexpire' command",
        ),
        (
            "HEXPIRE h 70368744178 FIELDS 1 f",
            "ERR invalid expire time in 'hexpire' command",
        ),
        (
            "HPEXPIRE h 70368744177663 FIELDS 1 f",
            "ERR invalid expire time in 'hpexpire' command",
        ),
        (
            "HPEXPIRE h 9223372036854775807 FIELDS 1 f",
            "ERR invalid expire time in 'hpexpire' command",
        ),
        ("HEXPIREAT h 70368744177 FIELDS 1 f", "[(-2)]"),
        (
            "HEXPIREAT h 70368744178 FIELDS 1 f",
            "ERR invalid expire time in 'hexpireat' command",
        ),
        ("HPEXPIREAT h 70368744177663 FIELDS 1 f", "[(-2)]"),
        (
            "HPEXPIREAT h 70368744177664 FIELDS 1 f",
            "ERR invalid expire time in 'hpexpireat' command",
        ),
        ("HEXPIRE h 1 f FIELDS 1 f", "ERR unknown argument: f"),
        (
            "HEXPIRE h 1 NX XX FIELDS 1 f",
            "ERR Multiple condition flags specified",
        ),
        ("HEXPIRE h 1 FIELDS 0 f", NOT_GREATER),
        ("HEXPIRE h 1 FIELDS x f", NOT_GREATER),
        ("HEXPIRE h 1 FIELDS 2 f", MISCOUNTED),
        ("HEXPIRE h 1 FIELDS 1 f g", "ERR unknown argument: g"),
        (
            "HEXPIRE h 1 NX FIELDS 1",
            "ERR FIELDS requires at least numfields and one field argument",
        ),
        (
            "HEXPIRE h 1 FIELDS 1",
            "ERR wrong number of arguments for 'hexpire' command",
        ),
        ("HEXPIRE h 1 FIELDS 2 f f", "[(-2) (-2)]"),
        ("HSET h f 1 g 2 i 3", "(3)"),
        ("HEXPIRE h 100 XX FIELDS 2 f nothing", "[(0) (-2)]"),
        ("HEXPIRE h 100 GT FIELDS 1 f", "[(0)]"),
        ("HEXPIRE h 100 LT FIELDS 1 f", "[(1)]"),
        ("HTTL h FIELDS 3 f g nothing", "[(100) (-1) (-2)]"),
        ("HEXPIRE h 100 LT FIELDS 1 f", "[(0)]"),
        ("HEXPIRE h 50 GT FIELDS 1 f", "[(0)]"),
        ("HEXPIRE h 200 GT FIELDS 2 f g", "[(1) (0)]"),
        ("HEXPIRE h 300 NX FIELDS 2 f g", "[(0) (1)]"),
        ("HEXPIRE h 400 XX FIELDS 2 f i", "[(1) (0)]"),
        ("HTTL h FIELDS 3 f g i", "[(400) (300) (-1)]"),
        ("HEXPIRE h 0 FIELDS 1 i", "[(2)]"),
        ("HEXISTS h i", "(0)"),
        ("HEXPIREAT h 1 FIELDS 1 g", "[(2)]"),
        ("HPEXPIREAT h 0 FIELDS 2 f f", "[(2) (-2)]"),
        ("EXISTS h", "(0)"),
    ]);
}

#[test]
fn field_expiry_can_be_queried_and_removed() {
    check_all(&[
        ("SET s v", "OK"),
        ("HTTL s FIELDS x f", WRONG_TYPE),
        ("HTTL s x 1 f", WRONG_TYPE),
        ("HTTL h x 1 f", NO_FIELDS),
        ("HTTL h FIELDS 0 f", NOT_POSITIVE),
        ("HTTL h FIELDS x f", NOT_POSITIVE),
        ("HTTL h FIELDS 2 f", NO_MATCH),
        ("HTTL h FIELDS 1 f", "[(-2)]"),
        ("HPERSIST s x 1 f", WRONG_TYPE),
        ("HPERSIST h x 1 f", NO_FIELDS),
        ("HPERSIST h FIELDS -1 f", NOT_POSITIVE),
        ("HPERSIST h FIELDS 3 f g", NO_MATCH),
        ("HPERSIST h FIELDS 2 f g", "[(-2) (-2)]"),
        ("HSET h f 1 g 2", "(2)"),
        ("HPEXPIREAT h 4102444800123 FIELDS 1 f", "[(1)]"),
        (
            "HPEXPIRETIME h FIELDS 3 f g i",
            "[(4102444800123) (-1) (-2)]",
        ),
        ("HEXPIRETIME h FIELDS 3 f g i", "[(4102444801) (-1) (-2)]"),
        ("HPERSIST h FIELDS 3 f g i", "[(1) (-1) (-2)]"),
        ("HPERSIST h FIELDS 1 f", "[(-1)]"),
    ]);
}

#[test]
fn hgetdel_returns_and_deletes_fields() {
    check_all(&[
        ("SET s v", "OK"),
        ("HSET h f 1 g 2", "(2)"),
        ("HGETDEL s x 1 f", WRONG_TYPE),
        ("HGETDEL h x 1 f", NO_FIELDS),
        ("HGETDEL h FIELDS 0 f", NOT_POSITIVE),
        ("HGETDEL h FIELDS x f", NOT_POSITIVE),
        ("HGETDEL h FIELDS 2 f", NO_MATCH),
        ("HGETDEL h FIELDS 1 f g", NO_MATCH),
        ("HGETDEL none FIELDS 2 f g", "[nil nil]"),
        ("HGETDEL h FIELDS 3 f f i", "[1 nil nil]"),
        ("HGETDEL h FIELDS 1 g", "[2]"),
        ("EXISTS h", "(0)"),
    ]);
}

#[test]
fn hgetex_returns_fields_and_sets_their_expiry() {
    check_all(&[
        ("SET s v", "OK"),
        ("HGETEX s EX x FIELDS 1 f", WRONG_TYPE),
        ("HGETEX h EX x FIELDS 1 f", NOT_AN_INTEGER),
        ("HGETEX h EX -1 FIELDS 1 f", NEGATIVE),
        (
            "HGETEX h EX 70368744178 FIELDS 1 f",
            "ERR invalid expire time in 'hgetex' command",
        ),
        (
            "HGETEX h PXAT 70368744177664 FIELDS 1 f",
            "ERR invalid expire time in 'hgetex' command",
        ),
        (
            "HGETEX h KEEPTTL FIELDS 1 f",
            "ERR unknown argument: KEEPTTL",
        ),
        (
            "HGETEX h EX 1 PERSIST FIELDS 1 f",
            "ERR Only one of EX, PX, EXAT, PXAT or PERSIST arguments can be specified",
        ),
        ("HGETEX h EX 1 x 1 f", "ERR unknown argument: x"),
        ("HGETEX h FIELDS 0 f", NO_NUMBER),
        ("HGETEX h FIELDS x f", NO_NUMBER),
        ("HGETEX h FIELDS 2 f", MISCOUNTED),
        ("HGETEX h FIELDS 1 f g", "ERR unknown argument: g"),
        ("HGETEX h PERSIST FIELDS 3 f g", MISCOUNTED),
        ("HGETEX h EX 10 FIELDS 2 f g", "[nil nil]"),
        ("HSET h f 1 g 2 i 3", "(3)"),
        ("HGETEX h EX 100 FIELDS 2 f nothing", "[1 nil]"),
        ("HGETEX h FIELDS 1 f", "[1]"),
        ("HTTL h FIELDS 2 f g", "[(100) (-1)]"),
        ("HGETEX h PERSIST FIELDS 2 f g", "[1 2]"),
        ("HTTL h FIELDS 2 f g", "[(-1) (-1)]"),
        ("HGETEX h EX 0 FIELDS 1 f", "[1]"),
        ("HGETEX h PXAT 1 FIELDS 2 g g", "[2 nil]"),
        ("HGETEX h EXAT 4102444800 FIELDS 1 i", "[3]"),
        ("HEXPIRETIME h FIELDS 1 i", "[(4102444800)]"),
        ("HGETEX h PXAT 4102444800001 FIELDS 1 i", "[3]"),
        ("HPEXPIRETIME h FIELDS 1 i", "[(4102444800001)]"),
        ("HGETEX h PX 0 FIELDS 1 i", "[3]"),
        ("EXISTS h", "(0)"),
    ]);
}

#[test]
fn hsetex_writes_fields_with_an_expiry() {
    check_all(&[
        ("SET s v", "OK"),
        ("HSETEX s x FIELDS 1 f v", "ERR unknown argument: x"),
        ("HSETEX s FIELDS 1 f v", WRONG_TYPE),
        ("HSETEX h x FIELDS 1 f v", "ERR unknown argument: x"),
        ("HSETEX h FNX FXX FIELDS 1 f v", ONE_CONDITION),
        ("HSETEX h FNX FNX FIELDS 1 f v", ONE_CONDITION),
        ("HSETEX h EX 1 PX 1 FIELDS 1 f v", ONE_END),
        ("HSETEX h KEEPTTL EX 1 FIELDS 1 f v", ONE_END),
        ("HSETEX h EX 1 KEEPTTL FIELDS 1 f v", ONE_END),
        (
            "HSETEX h EX 1 PERSIST FIELDS 1 f v",
            "ERR unknown argument: PERSIST",
        ),
        ("HSETEX h EX x FIELDS 1 f v", NOT_AN_INTEGER),
        ("HSETEX h EX -1 FIELDS 1 f v", NEGATIVE),
        (
            "HSETEX h EX 70368744178 FIELDS 1 f v",
            "ERR invalid expire time in 'hsetex' command",
        ),
        (
            "HSETEX h PX 70368744177663 FIELDS 1 f v",
            "ERR invalid expire time in 'hsetex' command",
        ),
        ("HSETEX h FIELDS 0 f v", NO_NUMBER),
        ("HSETEX h FIELDS x f v", NO_NUMBER),
        ("HSETEX h FIELDS 2 f v", MISCOUNTED),
        ("HSETEX h FIELDS 1 f v g", "ERR unknown argument: g"),
        ("HSETEX h FIELDS 1 f v g w", "ERR unknown argument: g"),
        ("HSETEX h EX 1 FIELDS 1 f", MISCOUNTED),
        ("HSETEX h EX 1 FIELDS 1", MISCOUNTED),
        ("HSETEX h EX 1 FNX FIELDS", ARITY),
        ("HSETEX h EX 1 FNX x", "ERR unknown argument: x"),
        ("HSETEX h FNX EX FIELDS 1 f", NOT_AN_INTEGER),
        ("EXISTS h", "(0)"),
        ("HSETEX h FXX FIELDS 1 f v", "(0)"),
        ("HSETEX h FNX EX 100 FIELDS 2 f 1 g 2", "(1)"),
        ("HTTL h FIELDS 2 f g", "[(100) (100)]"),
        ("HSETEX h FNX FIELDS 2 f 8 i 9", "(0)"),
        ("HSETEX h FXX FIELDS 2 f 8 i 9", "(0)"),
        ("HSETEX h KEEPTTL FXX FIELDS 1 f 3", "(1)"),
        ("HTTL h FIELDS 2 f g", "[(100) (100)]"),
        ("HSETEX h FIELDS 1 f 4", "(1)"),
        ("HTTL h FIELDS 2 f g", "[(-1) (100)]"),
        ("HMGET h f g i", "[4 2 nil]"),
        ("HSETEX h pxat 4102444800001 fields 2 f 5 f 6", "(1)"),
        ("HPEXPIRETIME h FIELDS 1 f", "[(4102444800001)]"),
        ("HGET h f", "6"),
        ("HSETEX h EX 0 FIELDS 1 f 7", "(1)"),
        ("HSETEX h EXAT 1 FIELDS 2 g 7 new 8", "(1)"),
        ("EXISTS h", "(0)"),
        ("HSETEX h PX 0 FIELDS 1 f 7", "(1)"),
        ("EXISTS h", "(0)"),
    ]);
}
