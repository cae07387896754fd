//! Fuzzes the decoders and all other functions available to scripts. No input may panic, hang, use unbounded memory or affect the
//! next script. Decoded values must round-trip through their encoder.
//!
//! `REDYNAMO_FUZZ=10000000 cargo test --release -p redynamo-lua fuzz::` sets the number of inputs per test.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::{Called, Overseer, Program, ScriptHost, ScriptInput, run};
use redynamo_base::rng::Rng;
use redynamo_resp::Reply;

/// The default number of inputs per test.
const USUAL: u64 = 5_000;
/// The number of inputs per script run.
const BATCH: u64 = 1_000;
/// The time limit for one batch of fuzz inputs. It is long enough not to expire on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Seed inputs to mutate: JSON, MessagePack and packed C structs.
const TEXTS: &[&[u8]] = &[
    br#"{"a":[1,-2.5e3,true,false,null,"\u00e9\ud83d\ude00\n\\"],"b":{"c":{}},"":[]}"#,
    br#"[[[[[[[["deep"]]]]]]]]"#,
    br#" [ 1E400 , -0 , 0x1p4 , NaN , -Infinity , "\ud800" , "\u0000" , 123456789012345678901234567890 ] "#,
    br#"{"a":1,"a":2,"1":{"1":[{},[],""]}}"#,
    b"\x83\xa1a\x93\x01\xff\xc0\xa1b\xcb\x3f\xb9\x99\x99\x99\x99\x99\x9a\xa1c\xdf\0\0\0\x01\xa1d\xc3",
    b"\xdc\0\x03\xd9\x02hi\xda\0\x02hi\xdb\0\0\0\x02hi\xca\x3f\x80\0\0\xc2",
    b"\xdd\0\0\0\x05\xcc\xff\xcd\xff\xff\xce\xff\xff\xff\xff\xcf\xff\xff\xff\xff\xff\xff\xff\xff\xd3\x80\0\0\0\0\0\0\0",
    b"\x94\xd0\x80\xd1\x80\0\xd2\x80\0\0\0\xde\0\x01\xe0\x91\x90",
    b"\x01\x02\x03\x04\x05\x06\x07\x08abc\0\xff\xff\xff\xff\xff\xff\xff\xff\x7f\xf0\0\0\0\0\0\0",
];
const FORMAT: &[&[u8]] = &[
    b"b", b"B", b"h", b"H", b"l", b"L", b"T", b"i", b"I3", b"i7", b"I16", b"i33", b"f", b"d", b"x",
    b"c3", b"c0", b"Bc0",
];
const LAYOUT: &[&[u8]] = &[
    b"<",
    b">",
    b"!",
    b"!4",
    b"!3",
    b" ",
    b"s",
    b"=",
    b"c2147483647",
    b"c99999999999",
    b"\0",
];

/// The functions to fuzz, as `library.name`. `base` stands for the global functions.
const FUNCTIONS: &str = "base.assert base.error base.getmetatable base.ipairs base.load base.loadstring \
    base.next base.pairs base.pcall base.rawequal base.rawget base.rawset base.select base.setmetatable \
    base.tonumber base.tostring base.type base.unpack base.xpcall string.byte string.char string.dump string.find \
    string.format string.gmatch string.gsub string.len string.lower string.match string.rep string.reverse string.sub \
    string.upper table.concat table.foreach table.foreachi table.getn table.insert table.maxn table.remove table.sort \
    math.abs math.ceil math.exp math.floor math.fmod math.frexp math.ldexp math.log math.max math.min math.modf math.pow \
    math.random math.randomseed math.sqrt coroutine.create coroutine.resume coroutine.running coroutine.status \
    coroutine.wrap coroutine.yield cjson.encode cjson.decode cjson.encode_sparse_array cjson.encode_max_depth \
    cjson.decode_max_depth cjson.encode_number_precision cjson.encode_keep_buffer cjson.encode_invalid_numbers \
    cjson.decode_invalid_numbers cjson.new cmsgpack.pack cmsgpack.unpack cmsgpack.unpack_one cmsgpack.unpack_limit \
    struct.pack struct.unpack struct.size bit.tobit bit.tohex bit.bnot bit.band bit.bor bit.bxor bit.lshift bit.rshift \
    bit.arshift bit.rol bit.ror bit.bswap redis.call redis.pcall redis.error_reply redis.status_reply redis.sha1hex \
    redis.setresp redis.set_repl redis.replicate_commands redis.log redis.acl_check_cmd";

const DECODE: &str = r"
local function same(one, other)
  if type(one) == 'number' and type(other) == 'number' then
    return one == other or one ~= one and other ~= other or math.abs(one - other) <= math.abs(one) * 1e-12
  end
  if type(one) ~= 'table' or type(other) ~= 'table' then return one == other end
  for key, value in pairs(one) do
    if type(key) ~= 'table' and type(key) ~= 'number' and not same(value, other[key]) then return false end
  end
  return true
end
local function check(name, decode, encode, text)
  local done, value = pcall(decode, text)
  if not done then return end
  local written, again = pcall(encode, value)
  if written and not same(value, decode(again)) then error(name .. ' comes back as something else') end
end
while true do
  local text, format = unpack(redis.call('next'))
  if not text then return 'done' end
  check('json', cjson.decode, cjson.encode, text)
  check('msgpack', cmsgpack.unpack, cmsgpack.pack, text)
  pcall(cmsgpack.unpack_limit, text, #format, #format)
  local values = { pcall(struct.unpack, format, text) }
  if values[1] then
    -- The last says where it stopped.
    local packed, again = pcall(struct.pack, format, unpack(values, 2, #values - 1))
    if packed and not format:find 'c0' then
      local back = { struct.unpack(format, again) }
      for at = 2, #values - 1 do
        -- Whole numbers beyond 2^53 are rounded, and may be too long for their bytes then.
        local rounded = type(values[at]) == 'number' and math.abs(values[at]) >= 2^53
        if not rounded and not same(values[at], back[at - 1]) then error('struct comes back as something else') end
      end
    end
  end
end";

const CALL: &str = r"
local next_one, pcall, unpack, coroutine, select = redis.call, pcall, unpack, coroutine, select
local functions, setmetatable = {}, setmetatable
local places = { base = _G, string = string, table = table, math = math, coroutine = coroutine, cjson = cjson,
  cmsgpack = cmsgpack, struct = struct, bit = bit, redis = redis }
for place, name in ARGV[1]:gmatch '(%w+)%.([%w_]+)' do functions[#functions + 1] = places[place][name] end
local function pool()
  local deep, round = {}, {}
  for _ = 1, 30 do deep = { deep, x = deep } end
  round[1], round.x = round, round
  return { true, false, 0, 1, -1, 2, 0.5, 31, 33, 255, 4000, 2^31 - 1, 2^31, -2^31, 2^53, 2^63, -2^63, 1e308, 1/0,
    -1/0, 0/0, '', 'a', 'x%d', '%s%d%q%5.2f%c', ('ab'):rep(300), '(.-)%1', '%f[%w]', '[[]', '%b()', '%', '{\'a\':[1]}',
    '\0\255', '>I4s', 'return 1', '3', function(...) return ... end, error, {}, { 1, 2, 3 }, { a = 1, [2.5] = 2 }, round,
    { { {} } }, setmetatable({}, { __index = error, __tostring = error, __call = error }), _G, redis, string, cjson.null,
    coroutine.create(function(...) coroutine.yield(...) end), KEYS }
end
local values, made = pool(), 0
while true do
  local drawn = next_one 'next'
  if not drawn[1] then return 'done' end
  made = made + 1
  if made % 50 == 0 then values = pool() end
  local given = {}
  for at = 2, #drawn do given[at - 1] = values[drawn[at] % (#values + 1)] end
  pcall(functions[drawn[1] % #functions + 1], unpack(given, 1, #drawn - 1))
end";

struct RunTimeout(Instant);

impl Overseer for RunTimeout {
    fn must_end(&self) -> Option<&'static str> {
        (self.0.elapsed() > TIMEOUT).then_some("It hangs.")
    }
}

/// A script host that replies to the command `next` with a random input until none are left, and echoes all other commands.
struct Inputs {
    rng: Rng,
    left: u64,
    make: fn(&mut Rng) -> Reply,
    last: Reply,
}

impl ScriptHost for Inputs {
    fn call(&mut self, args: &[Bytes]) -> Called {
        if args.len() != 1 || args[0] != "next" {
            return Called::Answered(Reply::array(args.iter().cloned().map(Reply::Bulk)));
        }
        let Some(left) = self.left.checked_sub(1) else {
            return Called::Answered(Reply::Array(vec![Reply::Nil]));
        };
        self.left = left;
        self.last = (self.make)(&mut self.rng);
        Called::Answered(self.last.clone())
    }

    fn may_call(&mut self, _: &[Bytes]) -> Option<bool> {
        Some(true)
    }
}

fn text_and_format(rng: &mut Rng) -> Reply {
    let mut text = rng.pick(TEXTS).unwrap().to_vec();
    for _ in 0..rng.below(4) {
        let at = rng.below(text.len() as u64 + 1) as usize;
        let other = rng.pick(TEXTS).unwrap();
        let from = rng.below(other.len() as u64) as usize;
        match rng.below(4) {
            0 => text.truncate(at),
            1 => text.insert(at, rng.next_u64() as u8),
            2 => drop(text.splice(at..at, other[from..].iter().copied())),
            _ => text
                .iter_mut()
                .skip(at)
                .take(1)
                .for_each(|byte| *byte ^= 1 << (from % 8)),
        }
    }
    let mut format = Vec::new();
    for _ in 0..rng.below(6) {
        let letters = if rng.chance(0.2) { LAYOUT } else { FORMAT };
        format.extend_from_slice(rng.pick(letters).unwrap());
    }
    Reply::array([text, format].map(|text| Reply::Bulk(text.into())))
}

fn function_and_arguments(rng: &mut Rng) -> Reply {
    let count = 1 + rng.below(5);
    Reply::array((0..count).map(|_| Reply::Int(rng.below(1 << 30) as i64)))
}

fn feed(script: &'static str, make: fn(&mut Rng) -> Reply) {
    let count = std::env::var("REDYNAMO_FUZZ").map_or(USUAL, |text| text.parse().unwrap());
    let program = Program::new(Bytes::from_static(script.as_bytes())).unwrap();
    let functions = [Bytes::from_static(FUNCTIONS.as_bytes())];
    for batch in 0..count.div_ceil(BATCH) {
        // Shows progress, in case a long run is interrupted.
        if batch > 0 && batch % 1_000 == 0 {
            eprintln!("{} so far", batch * BATCH);
        }
        let mut inputs = Inputs {
            rng: Rng::new(batch),
            left: BATCH,
            make,
            last: Reply::Nil,
        };
        loop {
            let left = inputs.left;
            let overseer = &RunTimeout(Instant::now());
            let share_of = ScriptInput {
                program: &program,
                function: None,
                keys: &[],
                args: &functions,
                seed: 0,
                overseer,
            };
            let answer = run(&share_of, &mut inputs);
            if answer == Reply::bulk("done") {
                break;
            }
            // A script may run out of memory. A new run then continues with the remaining inputs.
            let is_full =
                matches!(&answer, Reply::Error(text) if text.ends_with(b"not enough memory"));
            assert!(
                is_full && inputs.left < left,
                "batch {batch}, at {:?}: {answer:?}",
                inputs.last
            );
        }
    }
}

#[test]
fn lua_decoders_handle_random_data_without_crashing() {
    feed(DECODE, text_and_format);
}

#[test]
fn lua_functions_handle_random_arguments_without_affecting_later_scripts() {
    const SEEN: &str = "local seen = {} for place, name in ARGV[1]:gmatch '(%w+)%.([%w_]+)' do \
        local found = place == 'base' and _G or _G[place] seen[#seen + 1] = type(found[name]) end \
        return table.concat(seen, ' ') .. #string .. #redis .. ('x'):rep(3) .. cjson.encode({1.5, {a = 'b'}})";
    let program = Program::new(SEEN.into()).unwrap();
    let functions = [Bytes::from_static(FUNCTIONS.as_bytes())];
    let snapshot = || {
        let overseer = &RunTimeout(Instant::now());
        let mut nobody = Inputs {
            rng: Rng::new(0),
            left: 0,
            make: |_| Reply::Nil,
            last: Reply::Nil,
        };
        run(
            &ScriptInput {
                program: &program,
                function: None,
                keys: &[],
                args: &functions,
                seed: 0,
                overseer,
            },
            &mut nobody,
        )
    };
    let before = snapshot();
    assert!(
        matches!(&before, Reply::Bulk(text) if !text.windows(3).any(|part| part == b"nil")),
        "{before:?}"
    );
    feed(CALL, function_and_arguments);
    assert_eq!(snapshot(), before);
}
