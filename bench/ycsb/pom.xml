<!-- Lists Cassandra's JAR files for install.sh. The parent pins the versions of its dependencies. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <artifactId>annulus-bench</artifactId>
  <parent>
    <groupId>org.apache.cassandra</groupId>
    <artifactId>cassandra-parent</artifactId>
    <version>5.0.9</version>
  </parent>
  <dependencies>
    <dependency>
      <groupId>org.apache.cassandra</groupId>
      <artifactId>cassandra-all</artifactId>
      <version>${project.parent.version}</version>
    </dependency>
    <!-- Speeds up the digests of quorum reads. -->
    <dependency>
      <groupId>software.amazon.cryptools</groupId>
      <artifactId>AmazonCorrettoCryptoProvider</artifactId>
      <version>2.5.0</version>
      <classifier>linux-${machine}</classifier>
      <scope>runtime</scope>
    </dependency>
  </dependencies>
</project>
