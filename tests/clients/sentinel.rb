# An application for sentinel.py: `ruby sentinel.rb PORT...`.
require "redis"

$stdout.sync = true
password = ENV["DATA_PASSWORD"]
sentinels = ARGV.map { |port| { host: "127.0.0.1", port: port.to_i } }
client = Redis.new(url: "redis://mymaster", sentinels: sentinels, role: :master, password: password.empty? ? nil : password)
$stdin.each_line do |line|
  client.set("redis-rb", line)
  puts client.info("server")["tcp_port"]
rescue Redis::BaseError
  sleep 0.05
  retry
end
