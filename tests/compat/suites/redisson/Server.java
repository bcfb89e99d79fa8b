package org.redisson;

import static org.junit.jupiter.api.Assumptions.assumeTrue;

import java.util.function.Consumer;
import org.redisson.api.RedissonClient;
import org.redisson.api.redisnode.RedisNodes;
import org.redisson.config.Config;

/** Replaces the container that Redisson's tests share with the server that suites.py has started. */
public class Server {
    public void start() {}

    public void stop() {}

    public int getFirstMappedPort() {
        return 6379;
    }

    Config config() {
        var config = new Config();
        config.useSingleServer().setAddress("redis://127.0.0.1:" + getFirstMappedPort());
        return config;
    }

    /** Runs a test that asks for a server with a command-line option. Only notifications can be configured at run time. */
    void testWith(Consumer<RedissonClient> test, String... option) {
        assumeTrue(option[0].equals("--notify-keyspace-events"));
        var client = Redisson.create(config());
        // Some tests shut their client down.
        var admin = Redisson.create(config());
        var node = admin.getRedisNodes(RedisNodes.SINGLE).getInstance();
        try {
            node.setConfig("notify-keyspace-events", option[1]);
            test.accept(client);
        } finally {
            node.setConfig("notify-keyspace-events", "");
            admin.shutdown();
            client.shutdown();
        }
    }
}
