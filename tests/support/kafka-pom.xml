<project>
  <!-- The jars of the Kafka broker that the tests start. tools/fetch_kafka.sh downloads them. -->
  <modelVersion>4.0.0</modelVersion>
  <groupId>io.palm</groupId>
  <artifactId>test-broker</artifactId>
  <version>0</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.kafka</groupId>
      <artifactId>kafka_2.13</artifactId>
      <version>4.4.0</version>
    </dependency>
  </dependencies>
</project>
