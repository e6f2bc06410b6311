<?php
// Laravel's cache, tags, lock and rate limiter on phpredis. The arguments are the URLs of three nodes.
require "Illuminate/Cache/autoload.php";
require "Illuminate/Redis/autoload.php";

use Illuminate\Cache\RateLimiter;
use Illuminate\Cache\RedisStore;
use Illuminate\Cache\Repository;
use Illuminate\Container\Container;
use Illuminate\Contracts\Cache\LockTimeoutException;
use Illuminate\Redis\RedisManager;

function cache(string $url): Repository
{
    $parts = parse_url($url);
    $node = ["host" => $parts["host"], "port" => $parts["port"], "password" => [urldecode($parts["user"]), $parts["pass"]]];
    return new Repository(new RedisStore(new RedisManager(Container::getInstance(), "phpredis", ["default" => $node]), "app"));
}

[$a, $b, $c] = array_map("cache", array_slice($argv, 1));

assert($a->put("user", ["name" => "Ada"], 600));
assert($b->remember("user", 600, fn () => "computed again") === ["name" => "Ada"]);
assert($a->add("once", 1, 600) && !$b->add("once", 2, 600));
assert($b->increment("once") === 2 && $c->decrement("once", 5) === -3);
assert($c->putMany(["x" => "1st", "y" => "2nd"], 600));
assert($a->many(["x", "y", "z"]) === ["x" => "1st", "y" => "2nd", "z" => null]);
assert($b->forget("x") && !$c->has("x"));

$a->tags(["people", "authors"])->put("ada", "Lovelace", 600);
$a->tags(["places"])->forever("home", "London");
assert($b->tags(["people", "authors"])->get("ada") === "Lovelace");
$b->tags(["authors"])->flush();
assert($c->tags(["people", "authors"])->get("ada") === null && $c->tags(["places"])->get("home") === "London");

$lock = $a->lock("report", 600);
assert($lock->get() && !$b->lock("report", 600)->get() && !$b->lock("report")->release());
try {
    $c->lock("report", 600)->block(1);
    exit("the lock has two holders\n");
} catch (LockTimeoutException) {
}
assert($b->restoreLock("report", $lock->owner())->release());
assert($c->lock("report", 600)->block(60, fn () => "done") === "done");

$hits = array_map(fn ($cache) => (new RateLimiter($cache))->hit("login", 600), [$a, $b, $c]);
assert($hits === [1, 2, 3] && (new RateLimiter($a))->tooManyAttempts("login", 3));

assert($a->getStore()->flush() && !$b->has("user"));
echo "ok";
