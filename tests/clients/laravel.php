<?php
// Laravel's queue on phpredis: a worker at REDIS_URL. With the URLs of nodes as arguments it hands in 12 jobs, and waits until all are done.
require "Illuminate/Queue/autoload.php";

use Illuminate\Container\Container;
use Illuminate\Queue\RedisQueue;
use Illuminate\Redis\RedisManager;

function queue(string $url): RedisQueue
{
    $parts = parse_url($url);
    $login = [urldecode($parts["user"]), $parts["pass"]];
    $node = ["host" => $parts["host"], "port" => $parts["port"], "password" => $login];
    $queue = new RedisQueue(new RedisManager(Container::getInstance(), "phpredis", ["default" => $node]), blockFor: 1);
    $queue->setContainer(Container::getInstance());
    return $queue;
}

class Note
{
    public function fire($job, $number)
    {
        if ($number % 10 == 0 && $job->attempts() == 1) {
            return $job->release();
        }
        $job->getRedisQueue()->getConnection()->rpush("done", $number);
        $job->delete();
    }
}

$queues = array_map("queue", array_slice($argv, 1));
if (!$queues) {
    for ($queue = queue(getenv("REDIS_URL")); ; ) {
        $queue->pop()?->fire();
    }
}
foreach (range(0, 10) as $number) {
    $queues[$number % 3]->push("Note", $number);
}
$queues[0]->later(1, "Note", 11);
while ($queues[1]->size() > 0) {
    usleep(50000);
}
