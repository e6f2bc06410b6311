<?php
// Counts in a session, once for each of 10 requests. phpredis' handler is configured by `php -d`, as it is by php.ini.
for ($request = 0; $request < 10; $request++) {
    session_id("shared");
    session_start(["use_cookies" => 0, "cache_limiter" => ""]) || exit(1);
    $count = $_SESSION["count"] ?? 0;
    // Without the lock, the other pods' requests would read the same count meanwhile.
    usleep(20000);
    $_SESSION["count"] = $count + 1;
    session_write_close() || exit(1);
}
