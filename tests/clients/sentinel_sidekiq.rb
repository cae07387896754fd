# An application for sentinel.py: `sidekiq --require ./sentinel_sidekiq.rb`.
require_relative "sentinel"

DONE = Queue.new

class PortJob
  include Sidekiq::Worker

  def perform(line)
    DONE << [line, retrying { Sidekiq.redis_info["tcp_port"] }]
  end
end

Sidekiq.configure_server do |config|
  config.logger = Sidekiq::Logger.new($stderr, level: :error)
  config.redis = OPTIONS
  config.on(:startup) do
    Thread.new do
      $stdin.each_line do |line|
        retrying { PortJob.perform_async(line) }
        done, port = DONE.pop until done == line
        puts port
      end
      exit!
    end
  end
end
