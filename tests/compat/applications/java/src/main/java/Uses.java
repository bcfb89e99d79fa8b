import java.net.URI;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.provider.redis.spring.RedisLockProvider;
import org.redisson.Redisson;
import org.redisson.api.RateType;
import org.redisson.config.Config;
import org.springframework.data.redis.cache.RedisCacheConfiguration;
import org.springframework.data.redis.cache.RedisCacheManager;
import org.springframework.data.redis.cache.RedisCacheWriter;
import org.springframework.data.redis.connection.RedisStandaloneConfiguration;
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;
import org.springframework.data.redis.core.RedisTemplate;
import org.springframework.data.redis.core.SessionCallback;
import org.springframework.data.redis.core.RedisOperations;
import org.springframework.data.redis.core.StringRedisTemplate;
import org.springframework.data.redis.core.script.RedisScript;
import org.springframework.data.redis.listener.ChannelTopic;
import org.springframework.data.redis.listener.RedisMessageListenerContainer;
import org.springframework.integration.redis.util.RedisLockRegistry;
import org.springframework.session.FindByIndexNameSessionRepository;
import org.springframework.session.Session;
import org.springframework.session.SessionRepository;
import org.springframework.session.data.redis.RedisIndexedSessionRepository;
import org.springframework.session.data.redis.RedisSessionRepository;

/** Small uses of Java libraries, as their own documentation shows them: REDIS_URL tells where the server is. */
public class Uses {
    interface Body { void run() throws Exception; }

    static int failed = 0;

    static void use(String name, Body body) {
        try {
            body.run();
            System.out.println("java: " + name + ": ok");
        } catch (Throwable error) {
            failed++;
            Throwable cause = error;
            while (cause.getCause() != null) cause = cause.getCause();
            System.out.println("java: " + name + ": FAILED: " + error + " <- " + cause);
        }
    }

    static void expect(Object wanted, Object got) {
        if (!wanted.equals(got)) throw new IllegalStateException("expected " + wanted + ", got " + got);
    }

    /** A session that gets another name after the login. */
    static <S extends Session> void login(SessionRepository<S> sessions) {
        S session = sessions.createSession();
        session.setAttribute("a", "1");
        sessions.save(session);
        String before = session.getId();
        session = sessions.findById(before);
        expect("1", session.getAttribute("a"));
        session.setAttribute(FindByIndexNameSessionRepository.PRINCIPAL_NAME_INDEX_NAME, "ada");
        session.changeSessionId();
        sessions.save(session);
        expect(true, sessions.findById(before) == null);
        expect("1", sessions.findById(session.getId()).getAttribute("a"));
    }

    public static void main(String[] arguments) throws Exception {
        var url = URI.create(System.getenv("REDIS_URL"));
        String password = url.getUserInfo().split(":")[1];
        var config = new Config();
        config.useSingleServer().setAddress("redis://" + url.getAuthority().split("@")[1]).setPassword(password).setConnectionMinimumIdleSize(1).setConnectionPoolSize(8);
        var redisson = Redisson.create(config);
        use("Redisson lock", () -> {
            var lock = redisson.getLock("lock");
            var count = new AtomicInteger();
            var threads = new ArrayList<Thread>();
            for (int i = 0; i < 4; i++) {
                var thread = new Thread(() -> {
                    for (int j = 0; j < 10; j++) {
                        lock.lock();
                        try { int now = count.get(); Thread.yield(); count.set(now + 1); } finally { lock.unlock(); }
                    }
                });
                thread.start();
                threads.add(thread);
            }
            for (var thread : threads) thread.join(60_000);
            expect(40, count.get());
        });
        use("Redisson rate limiter, semaphore, latch", () -> {
            var limiter = redisson.getRateLimiter("limiter" + System.nanoTime());
            limiter.trySetRate(RateType.OVERALL, 3, Duration.ofMinutes(1));
            int let = 0;
            for (int i = 0; i < 5; i++) if (limiter.tryAcquire()) let++;
            expect(3, let);
            var semaphore = redisson.getSemaphore("semaphore" + System.nanoTime());
            semaphore.trySetPermits(1);
            expect(true, semaphore.tryAcquire());
            expect(false, semaphore.tryAcquire());
            semaphore.release();
        });
        use("Redisson collections", () -> {
            var map = redisson.<String, Integer>getMapCache("map");
            map.clear();
            map.put("a", 1, 10, TimeUnit.MINUTES);
            expect(1, map.get("a"));
            expect(2, map.merge("a", 1, Integer::sum));
            var queue = redisson.<String>getBlockingQueue("queue");
            queue.clear();
            queue.offer("x");
            expect("x", queue.poll(5, TimeUnit.SECONDS));
            var set = redisson.<String>getScoredSortedSet("scores");
            set.clear();
            set.add(2, "b"); set.add(1, "a");
            expect("a", set.first());
            expect(1L, redisson.getAtomicLong("n" + System.nanoTime()).incrementAndGet());
        });
        use("Redisson topic", () -> {
            var got = new CountDownLatch(1);
            redisson.getTopic("topic").addListener(String.class, (_, _) -> got.countDown());
            redisson.getTopic("topic").publish("hello");
            expect(true, got.await(10, TimeUnit.SECONDS));
        });
        redisson.shutdown();

        var server = new RedisStandaloneConfiguration(url.getHost(), url.getPort());
        server.setPassword(password);
        var factory = new LettuceConnectionFactory(server);
        factory.afterPropertiesSet();
        factory.start();
        var template = new StringRedisTemplate(factory);
        use("Spring template: MULTI, script, pipeline", () -> {
            template.delete(List.of("{s}a", "{s}b"));
            List<Object> done = template.execute(new SessionCallback<>() {
                @SuppressWarnings({"unchecked", "rawtypes"})
                public List<Object> execute(RedisOperations operations) {
                    operations.multi();
                    operations.opsForValue().set("{s}a", "1");
                    operations.opsForValue().increment("{s}a");
                    return operations.exec();
                }
            });
            expect(List.of(true, 2L), done);
            expect("2", template.execute(RedisScript.of("return redis.call('GET', KEYS[1])", String.class), List.of("{s}a")));
        });
        use("Spring cache", () -> {
            // By default, `clear` returns before the keys are deleted.
            var writer = RedisCacheWriter.create(factory, options -> options.immediateWrites());
            var manager = RedisCacheManager.builder(writer).cacheDefaults(RedisCacheConfiguration.defaultCacheConfig().entryTtl(Duration.ofMinutes(1))).build();
            var cache = manager.getCache("books");
            cache.clear();
            expect("Emma", cache.get("1", () -> "Emma"));
            expect("Emma", cache.get("1").get());
            cache.putIfAbsent("1", "Ivanhoe");
            expect("Emma", cache.get("1").get());
            cache.clear();
            expect(true, cache.get("1") == null);
        });
        use("Spring Session", () -> {
            var objects = new RedisTemplate<String, Object>();
            objects.setConnectionFactory(factory);
            objects.setKeySerializer(new org.springframework.data.redis.serializer.StringRedisSerializer());
            objects.setHashKeySerializer(new org.springframework.data.redis.serializer.StringRedisSerializer());
            objects.afterPropertiesSet();
            login(new RedisSessionRepository(objects));
            var indexed = new RedisIndexedSessionRepository(objects);
            indexed.afterPropertiesSet();
            login(indexed);
            expect(1, indexed.findByPrincipalName("ada").size());
            indexed.findByPrincipalName("ada").keySet().forEach(indexed::deleteById);
            expect(Map.of(), indexed.findByPrincipalName("ada"));
        });
        use("Spring Integration lock", () -> {
            var one = new RedisLockRegistry(factory, "locks", 10_000);
            var other = new RedisLockRegistry(factory, "locks", 10_000);
            var lock = one.obtain("x");
            expect(true, lock.tryLock());
            expect(false, other.obtain("x").tryLock());
            lock.unlock();
            expect(true, other.obtain("x").tryLock(5, TimeUnit.SECONDS));
            other.obtain("x").unlock();
        });
        use("Spring listener", () -> {
            var got = new CountDownLatch(1);
            var container = new RedisMessageListenerContainer();
            container.setConnectionFactory(factory);
            container.addMessageListener((_, _) -> got.countDown(), new ChannelTopic("spring"));
            container.afterPropertiesSet();
            container.start();
            for (int i = 0; i < 50 && got.getCount() > 0; i++) { template.convertAndSend("spring", "hello"); Thread.sleep(100); }
            expect(0L, got.getCount());
            container.stop();
        });
        use("ShedLock", () -> {
            var provider = new RedisLockProvider(factory, "test");
            var task = new LockConfiguration(Instant.now(), "report" + System.nanoTime(), Duration.ofSeconds(30), Duration.ZERO);
            var lock = provider.lock(task);
            expect(true, lock.isPresent());
            expect(true, provider.lock(task).isEmpty());
            lock.get().unlock();
            expect(true, provider.lock(task).isPresent());
        });
        factory.destroy();
        System.exit(failed == 0 ? 0 : 1);
    }
}
