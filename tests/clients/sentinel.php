<?php
// An application for sentinel.py: `php sentinel.php`. As in a web application, each piece of work has a new client.

// Predis 1 is older than PHP 8.
error_reporting(E_ALL & ~E_DEPRECATED);
require 'Predis/autoload.php';

$sentinels = array_map(fn ($port) => "tcp://127.0.0.1:$port", explode(' ', getenv('SENTINELS')));
$parameters = ['password' => getenv('DATA_PASSWORD') ?: null, 'read_write_timeout' => 1];
while ($line = fgets(STDIN)) {
    $client = new Predis\Client($sentinels, ['replication' => 'sentinel', 'service' => 'mymaster', 'parameters' => $parameters]);
    // Reads go to a replica until the first write. Predis checks the role of both servers.
    $client->get('predis');
    $client->set('predis', $line);
    $info = $client->getConnection()->getCurrent()->executeCommand($client->createCommand('info', ['server']));
    echo preg_replace('/.*tcp_port:(\d+).*/s', '$1', $info), "\n";
}
