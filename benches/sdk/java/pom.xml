<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>example.wharf</groupId>
    <artifactId>wharf-parent</artifactId>
    <version>0.7.0</version>
    <relativePath>../../../sdk/java</relativePath>
  </parent>

  <artifactId>wharf-compare</artifactId>

  <dependencies>
    <dependency>
      <groupId>example.wharf</groupId>
      <artifactId>wharf</artifactId>
      <version>${project.version}</version>
    </dependency>
    <!-- It starts PostgreSQL. -->
    <dependency>
      <groupId>example.wharf</groupId>
      <artifactId>wharf</artifactId>
      <version>${project.version}</version>
      <type>test-jar</type>
    </dependency>
    <dependency>
      <groupId>org.jobrunr</groupId>
      <artifactId>jobrunr</artifactId>
      <version>9.1.1</version>
    </dependency>
    <dependency>
      <groupId>com.github.kagkarlsson</groupId>
      <artifactId>db-scheduler</artifactId>
      <version>16.12.0</version>
    </dependency>
    <dependency>
      <groupId>org.postgresql</groupId>
      <artifactId>postgresql</artifactId>
      <version>${postgresql.version}</version>
    </dependency>
    <dependency>
      <groupId>com.zaxxer</groupId>
      <artifactId>HikariCP</artifactId>
      <version>7.1.0</version>
    </dependency>
    <dependency>
      <groupId>org.slf4j</groupId>
      <artifactId>slf4j-simple</artifactId>
      <version>${slf4j.version}</version>
    </dependency>
  </dependencies>
</project>
