# An application for sentinel.py: `ruby sentinel.rb`.
require "redis"

$stdout.sync = true
tls = ENV["AUTHORITY"] ? { ssl: true, ssl_params: { ca_file: ENV["AUTHORITY"] } } : {}
sentinels = ENV["SENTINELS"].split.map { |port| { host: "127.0.0.1", port: port.to_i, password: ENV["SENTINEL_PASSWORD"] } }
OPTIONS = { url: "redis://mymaster", sentinels: sentinels, role: :master, password: ENV["DATA_PASSWORD"], **tls }

def retrying
  yield
rescue Redis::BaseError
  sleep 0.05
  retry
end

if $PROGRAM_NAME == __FILE__
  client = Redis.new(ENV["HANGS"] ? { timeout: 1, **OPTIONS } : OPTIONS)
  $stdin.each_line { |line| puts(retrying { client.set("redis-rb", line) && client.info("server")["tcp_port"] }) }
end
