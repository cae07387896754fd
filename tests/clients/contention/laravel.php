<?php
// Laravel's queue: plain, delayed and released jobs. Before it takes a job, each worker moves those that are due to the queue.
// ../contention.py describes the protocol. Needs Debian's php-redis and php-illuminate-{queue,redis,events}.

use Illuminate\Contracts\Debug\ExceptionHandler;
use Illuminate\Events\Dispatcher;
use Illuminate\Queue\Capsule\Manager;
use Illuminate\Queue\QueueManager;
use Illuminate\Queue\Worker;
use Illuminate\Queue\WorkerOptions;
use Illuminate\Redis\RedisManager;

// A distribution's Laravel may be older than its PHP.
error_reporting(E_ALL & ~E_DEPRECATED);
require 'Illuminate/Events/autoload.php';
require 'Illuminate/Queue/autoload.php';
require_once 'Illuminate/Redis/autoload.php';

const WORKERS = 5;

function say(string $event, string $detail = ''): void
{
    echo "laravel $event " . preg_replace('/\s+/', ' ', $detail) . "\n";
}

class Task
{
    public function fire($job, array $data): void
    {
        say('ran', $data['id']);
        $job->attempts() < $data['runs'] ? $job->release() : $job->delete();
    }
}

class Errors implements ExceptionHandler
{
    public function report(Throwable $e)
    {
        say('error', $e->getMessage());
    }

    public function shouldReport(Throwable $e)
    {
        return true;
    }

    public function render($request, Throwable $e)
    {
        $this->report($e);
    }

    public function renderForConsole($output, Throwable $e)
    {
        $this->report($e);
    }
}

function connect(int $number): QueueManager
{
    $ports = explode(' ', getenv('PORTS'));
    $address = ['host' => '127.0.0.1', 'port' => (int) $ports[$number % count($ports)]];
    $capsule = new Manager();
    $container = $capsule->getContainer();
    $container->instance('redis', new RedisManager($container, 'phpredis', ['default' => $address]));
    $capsule->addConnection(['driver' => 'redis', 'queue' => 'default']);
    return $capsule->getQueueManager();
}

// For some errors phpredis returns false instead of throwing, and Laravel does not look.
function reportLastError($queue): void
{
    $client = $queue->getConnection()->client();
    if ($error = $client->getLastError()) {
        say('error', $error);
        $client->clearLastError();
    }
}

function work(int $number, int $parent): void
{
    $manager = connect($number);
    $worker = new Worker($manager, new Dispatcher(), new Errors(), fn () => false);
    // By default an idle worker sleeps for 3 s, and would miss the run.
    $options = new WorkerOptions(sleep: 0.02, maxTries: 2);
    while (posix_getppid() === $parent) {
        $worker->runNextJob('default', 'default', $options);
        reportLastError($manager->connection());
    }
}

function produce(int $jobs): void
{
    $parent = getmypid();
    for ($number = 0; $number < WORKERS; $number++) {
        $child = pcntl_fork();
        if ($child === -1) {
            throw new RuntimeException('cannot start a worker');
        }
        if ($child === 0) {
            work($number, $parent);
            exit;
        }
    }
    $queues = array_map(fn ($number) => connect($number)->connection(), range(0, WORKERS - 1));
    for ($id = 0; $id < $jobs; $id++) {
        if ($id === intdiv($jobs, 4) || $id === intdiv($jobs * 3, 4)) {
            say('waiting');
            fgets(STDIN);
        }
        $queue = $queues[$id % WORKERS];
        $data = ['id' => $id, 'runs' => $id % 4 === 0 ? 2 : 1];
        $id % 3 === 0 ? $queue->push(Task::class, $data) : $queue->later($id % 3 - 1, Task::class, $data);
        reportLastError($queue);
        say('given', "$id {$data['runs']}");
    }
    while ($queues[0]->size() !== 0) {
        reportLastError($queues[0]);
        usleep(20_000);
    }
}

function listKept(): void
{
    $queue = connect(0)->connection();
    [$redis, $key] = [$queue->getConnection(), $queue->getQueue(null)];
    $kept = [...$redis->lrange($key, 0, -1), ...$redis->zrange("$key:delayed", 0, -1), ...$redis->zrange("$key:reserved", 0, -1)];
    foreach ($kept as $payload) {
        say('kept', json_decode($payload)->data->id);
    }
}

set_exception_handler([new Errors(), 'report']);
$argv[1] === 'list' ? listKept() : produce((int) explode('=', $argv[2])[1]);
say('done');
